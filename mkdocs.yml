# `mkdocs serve` shows the site on this machine, and `mkdocs build` writes it to `build/site`. Both need the extra `docs`.
site_name: qstore
site_description: A SQLAlchemy data layer for durable queues, keys and tasks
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
  - Start:
      - data-layer.md
      - getting-started.md
  - Guides:
      - The data layer:
          - models.md
          - queues.md
          - keys.md
          - typed-cache.md
          - caches.md
          - topics.md
          - coming-from-redis.md
          - migrations.md
          - notebooks.md
          - postgresql.md
          - mysql.md
          - sqlite.md
          - windows.md
      - Tasks:
          - tasks.md
          - transactions.md
          - retries.md
          - calls.md
          - limits.md
          - workflows.md
          - replay.md
          - schedules.md
          - model-changes.md
          - testing.md
          - coming-from.md
      - Operations:
          - workers.md
          - deploying.md
          - application.md
          - middleware.md
          - dashboard.md
          - monitoring.md
          - troubleshooting.md
          - production.md
  - Reference:
      - concepts.md
      - API:
          - api.md
          - api/stores.md
          - api/application.md
          - api/tasks.md
          - api/calls.md
          - api/steps.md
          - api/workers.md
          - api/views.md
          - api/view-results.md
          - api/integrations.md
          - api/errors.md
      - command-line.md
      - size-limits.md
      - guarantees.md
      - sql.md
      - benchmarks.md
      - upgrading.md
      - file-formats.md
      - stored-calls.md
  - Development:
      - architecture.md
      - contributing.md

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

hooks:
  - docs/source_links.py

exclude_docs: |
  *.py
  __pycache__/

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            docstring_options:  # docstrings list the keys of `**options` as arguments, which no signature has
              warn_missing_types: false
              warn_unknown_params: false
            extensions: [docs/signatures.py]
            filters: ["!^_"]
            heading_level: 3
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            overloads_only: true
            separate_signature: true
            show_bases: false
            show_overloads: true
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
