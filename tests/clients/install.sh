#!/bin/sh
# Installs the pinned client libraries and linters beside this file. Needs Node.js 26, npm and Python with venv.
set -eu
cd "$(dirname "$0")"
npm ci --ignore-scripts --no-audit --no-fund
# LangChain.js needs node-redis 4, and the other tests a later one.
npm ci --ignore-scripts --no-audit --no-fund --prefix langchain
[ -x .venv/bin/python ] || python3 -m venv .venv
.venv/bin/pip install --quiet --disable-pip-version-check --requirement requirements.txt
# Redis OM needs hiredis, which would replace redis-py's own parser in all other tests.
[ -x .venv/search/bin/python ] || python3 -m venv .venv/search
.venv/search/bin/pip install --quiet --disable-pip-version-check --requirement requirements-search.txt
