# The manual as a website: `make site` builds it in build/site.
site_name: flota
site_dir: build/site
strict: true
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
hooks: [tools/site/hooks.py]
extra_css: [site.css]

theme:
  name: material
  # The default fonts are loaded from Google. The site loads nothing from other hosts.
  font: false
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: blue grey}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: blue grey}
  features: [navigation.tabs, navigation.sections, navigation.footer, search.highlight, content.code.copy]

plugins:
  - search:
      # Also split at punctuation, so that "lost-after" finds `--lost-after` and `lost_after`.
      separator: '[\s\-_,:=/()\[\]"`]+|\.(?!\d)'

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # GitHub's anchors, so that each link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

nav:
  - Home: README.md
  - Getting started:
      - getting-started/install.md
      - getting-started/tutorial.md
      - getting-started/concepts.md
      - getting-started/limits.md
  - Guides:
      - Deploy:
          - guides/deploy-a-stack.md
          - guides/develop.md
          - guides/rollback.md
          - guides/canaries.md
          - guides/git.md
          - guides/ci.md
          - guides/environments.md
          - guides/from-compose.md
          - guides/images.md
          - guides/secrets.md
          - guides/placement.md
          - guides/autoscaling.md
          - guides/scheduled-jobs.md
      - Traffic:
          - guides/reverse-proxy.md
          - guides/single-sign-on.md
          - guides/networks.md
          - guides/multiple-sites.md
      - Data:
          - guides/databases.md
          - guides/replicated-databases.md
          - guides/backups.md
          - guides/recovery.md
          - guides/volume-failover.md
          - guides/move-volumes.md
      - Operate:
          - guides/high-availability.md
          - guides/maintenance.md
          - guides/upgrade.md
          - guides/users.md
          - guides/migrate.md
      - Observe:
          - guides/dashboard.md
          - guides/logs.md
          - guides/monitoring.md
          - guides/notifications.md
          - guides/problems.md
          - guides/troubleshooting.md
  - Reference:
      - Command line:
          - reference/cli.md
          - reference/commands.md
          - reference/configuration.md
          - reference/files.md
          - reference/contexts.md
      - Workloads:
          - reference/services.md
          - reference/secret-versions.md
          - reference/lifecycle.md
          - reference/quorums.md
          - reference/placement.md
          - reference/memory.md
          - reference/shares.md
          - reference/host.md
          - reference/compose.md
          - reference/releases.md
          - reference/findings.md
          - reference/stack-releases.md
          - reference/git.md
          - reference/project-files.md
          - reference/take-over.md
          - reference/images.md
          - reference/disk.md
          - reference/autoscaling.md
          - reference/schedules.md
          - reference/one-offs.md
      - Traffic:
          - reference/reverse-proxy.md
          - reference/certificates.md
          - reference/traefik.md
          - reference/single-sign-on.md
          - reference/networks.md
          - reference/network-policy.md
          - reference/clouds.md
      - Data:
          - reference/volumes.md
          - reference/storage.md
          - reference/volume-copies.md
          - reference/volume-import.md
          - reference/failing-disks.md
          - reference/restore-a-snapshot.md
          - reference/backups.md
          - reference/recovery.md
          - reference/reboots.md
      - Cluster:
          - reference/installation.md
          - reference/upgrades.md
          - reference/failures.md
          - reference/deadlines.md
          - reference/slow-lines.md
          - reference/addresses.md
          - reference/security.md
          - reference/roles.md
      - Observability:
          - reference/dashboard.md
          - reference/dashboard-access.md
          - reference/logs.md
          - reference/monitoring.md
          - reference/metrics.md
          - reference/problems.md
          - reference/alarms.md
          - reference/notifications.md
      - APIs and tools:
          - reference/docker-api.md
          - reference/swarm-differences.md
          - reference/python.md
          - reference/lab.md
  - Internals:
      - walk.md
      - architecture.md
      - internals/packages.md
      - internals/raft.md
      - internals/orchestration.md
      - internals/dispatcher.md
      - internals/tasks.md
      - internals/containers.md
      - internals/images.md
      - internals/volumes.md
      - internals/overlay.md
      - internals/admission.md
      - internals/daemon.md
      - internals/time.md
      - internals/messages.md
      - internals/releases.md
      - internals/testing.md
      - internals/simulations.md
      - internals/storm.md
      - internals/machine-tests.md
      - internals/tested-limits.md
      - internals/compose-comparison.md
      - internals/benchmarks.md
