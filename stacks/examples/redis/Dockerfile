FROM debian:trixie-slim
RUN apt-get update \
 && apt-get install -y --no-install-recommends redis-server \
 && rm -rf /var/lib/apt/lists/* \
 && install -d -o redis -g redis -m 700 /data
COPY --chmod=755 bin/ /usr/local/bin/
WORKDIR /data
USER redis
