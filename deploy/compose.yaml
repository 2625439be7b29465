# Three members on one machine. See docs/deploy.md.
name: quorate

x-member: &member
  image: quorate
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 30s
  # Set both in .env, with MEMORY_LIMIT at least 1.25 × MAXMEMORY + 150 MB: 1430mb fits 1gb. 0: none.
  mem_limit: ${MEMORY_LIMIT:-0}
  secrets: [secret, admin-token, password]
  environment:
    QUORATE_SECRET_FILE: /run/secrets/secret
    QUORATE_ADMIN_TOKEN_FILE: /run/secrets/admin-token
    QUORATE_REQUIREPASS_FILE: /run/secrets/password
  healthcheck:
    test: [CMD, quorate, status]

services:
  db1:
    <<: *member
    command: >-
      serve --rebuild --dir=/data --bind=0.0.0.0 --peer=0.0.0.0:17001 --admin=0.0.0.0:8001 --advertise-peer=db1:17001
      --initial-members=db1:8001,db2:8001,db3:8001 --expected-group=${GROUP:-} --maxmemory=${MAXMEMORY:-0}
    volumes: ["db1:/data"]
    ports: ["127.0.0.1:7001:7001", "127.0.0.1:8001:8001"]
  db2:
    <<: *member
    command: >-
      serve --rebuild --dir=/data --bind=0.0.0.0 --peer=0.0.0.0:17001 --admin=0.0.0.0:8001 --advertise-peer=db2:17001
      --initial-members=db1:8001,db2:8001,db3:8001 --expected-group=${GROUP:-} --maxmemory=${MAXMEMORY:-0}
    volumes: ["db2:/data"]
    ports: ["127.0.0.1:7002:7001", "127.0.0.1:8002:8001"]
  db3:
    <<: *member
    command: >-
      serve --rebuild --dir=/data --bind=0.0.0.0 --peer=0.0.0.0:17001 --admin=0.0.0.0:8001 --advertise-peer=db3:17001
      --initial-members=db1:8001,db2:8001,db3:8001 --expected-group=${GROUP:-} --maxmemory=${MAXMEMORY:-0}
    volumes: ["db3:/data"]
    ports: ["127.0.0.1:7003:7001", "127.0.0.1:8003:8001"]

volumes: { db1: {}, db2: {}, db3: {} }

secrets:
  secret: { file: secrets/secret }
  admin-token: { file: secrets/admin-token }
  password: { file: secrets/password }
