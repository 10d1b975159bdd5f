# `mkdocs serve` shows the site on this machine, and `mkdocs build` writes it to `build/site`. Both need the extra `docs`.
site_name: qstore
site_description: Durable tasks, queues and keys on SQLAlchemy
site_dir: build/site
strict: true

theme:
  name: material
  font: false  # the fonts of the reader's system: the site loads nothing from other servers
  icon:
    logo: material/tray-full
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.top
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: teal
      accent: teal
      toggle:
        icon: material/weather-night
        name: Use dark colours
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: teal
      accent: teal
      toggle:
        icon: material/weather-sunny
        name: Use light colours

extra:
  generator: false

extra_css:
  - stylesheets/site.css

nav:
  - Overview: index.md
  - Tutorial: getting-started.md
  - concepts.md
  - How to:
      - Write tasks:
          - how-to/slow-tasks.md
          - how-to/retries.md
          - how-to/send.md
          - how-to/keep-order.md
          - how-to/duplicates.md
          - how-to/schedule.md
          - how-to/user-schedules.md
          - how-to/limits.md
          - how-to/priorities.md
          - how-to/after.md
          - how-to/steps.md
          - how-to/workflows.md
      - Ask about calls:
          - how-to/results.md
          - how-to/progress.md
          - how-to/cancel.md
          - how-to/find-calls.md
          - how-to/query-in-a-notebook.md
      - Fit it into your application:
          - how-to/organize.md
          - how-to/tenants.md
          - how-to/migrate.md
          - how-to/test.md
          - how-to/middleware.md
          - how-to/fastapi.md
          - how-to/flask.md
          - how-to/handle-messages.md
          - how-to/port-from-celery.md
          - how-to/outbox.md
      - Operate it:
          - how-to/deploy-workers.md
          - how-to/change-tasks.md
          - how-to/use-postgresql.md
          - how-to/open-the-dashboard.md
          - how-to/find-a-stuck-call.md
          - how-to/alerts.md
          - how-to/metrics.md
          - how-to/back-up.md
      - Upgrade:
          - how-to/upgrade.md
          - how-to/upgrade-from-02f065f.md
          - how-to/convert-a-localkv.md
  - Reference:
      - tasks.md
      - sessions.md
      - calls.md
      - waiting.md
      - schedules.md
      - workers.md
      - stores.md
      - sqlalchemy.md
      - alembic.md
      - postgresql.md
      - operations.md
      - command-line.md
      - dashboard.md
      - notebooks.md
      - troubleshooting.md
      - coming-from.md
      - upgrading.md
      - guarantees.md
      - benchmarks.md
      - file-formats.md
      - turso.md
      - api.md
      - contributing.md

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            filters: ["!^_"]
            heading_level: 3
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_overloads: false
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true
            show_symbol_type_toc: true

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
