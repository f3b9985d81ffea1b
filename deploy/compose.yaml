# Three keepers, and the key-value store as their client. See docs/operate/containers.md.
name: dengine-sm

x-common: &common
  image: localhost/dengine-sm
  pull_policy: never
  init: true
  read_only: true
  tmpfs: ["/tmp:mode=1777"]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 60s
  secrets: [peers]

x-keeper: &keeper
  <<: *common
  # With $$, Compose leaves the variable for dengine-sm to read.
  command: [peers, member, $$LOG]
  # The keeper answers a probe that repeats its URL, which spares the probe most of its CPU time.
  # So keep this command line as it is: any other is much slower.
  healthcheck:
    test: [CMD, dengine-sm, peers, status, $$LOG, --me]
    interval: 20s
    timeout: 15s
    start_period: 60s

services:
  keeper1:
    <<: *keeper
    environment:
      # With bind=, a keeper also listens on an address that its container gets later.
      LOG: peers://keeper1,keeper2,keeper3/kv?secret_file=/run/secrets/peers&data=/data&bind=0.0.0.0&me=keeper1
    volumes: ["keeper1:/data"]

  keeper2:
    <<: *keeper
    environment:
      LOG: peers://keeper1,keeper2,keeper3/kv?secret_file=/run/secrets/peers&data=/data&bind=0.0.0.0&me=keeper2
    volumes: ["keeper2:/data"]

  keeper3:
    <<: *keeper
    environment:
      LOG: peers://keeper1,keeper2,keeper3/kv?secret_file=/run/secrets/peers&data=/data&bind=0.0.0.0&me=keeper3
    volumes: ["keeper3:/data"]

  node:
    <<: *common
    hostname: node
    command: [run, --target, $$LOG, --backend, rocksdb, --listen, "0.0.0.0:9081"]
    environment:
      LOG: peers://keeper1,keeper2,keeper3/kv?secret_file=/run/secrets/peers&start_timeout_s=600
      DENGINE_SM_CACHE_DIR: /data
      DENGINE_SM__LOG__CREATE: ${FIRST_START:-false}
      # Before you publish the port to other hosts, see docs/server/http-and-tls.md.
      DENGINE_SM__SERVER__ALLOW_INSECURE: "true"
    ports: ["127.0.0.1:9081:9081"]
    volumes: ["node:/data"]
    # The node stops first. It must not wait for healthy keepers, because it needs only two.
    depends_on: [keeper1, keeper2, keeper3]

volumes: {keeper1: {}, keeper2: {}, keeper3: {}, node: {}}

secrets:
  # Compose keeps the file's owner and mode, so all may read it, and its directory keeps them out.
  peers: {file: ./private/secret}
