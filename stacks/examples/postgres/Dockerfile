FROM debian:trixie-slim
# Patroni creates the database, so the package must not.
RUN mkdir -p /etc/postgresql-common/createcluster.d \
 && echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.d/patroni.conf \
 && apt-get update \
 && apt-get install -y --no-install-recommends postgresql-17 patroni python3-etcd etcd-server etcd-client \
 && rm -rf /var/lib/apt/lists/* \
 && install -d -o postgres -g postgres -m 700 /data
COPY --chmod=755 bin/ /usr/local/bin/
ENV PATH=/usr/lib/postgresql/17/bin:$PATH LANG=C.UTF-8 PATRONICTL_CONFIG_FILE=/etc/patroni.yml
USER postgres
