apiVersion: v2
name: quorate
description: A Raft-replicated, strongly consistent, Redis-compatible store
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.27.0-0"
