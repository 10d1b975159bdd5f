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
  - Essentials:
      - "1. Tutorial: the data layer": data-layer.md
      - "2. Models and repositories": models.md
      - "3. Migrations": migrations.md
      - "4. Notebooks": notebooks.md
      - "5. Getting started with tasks": getting-started.md
      - "6. Concepts": concepts.md
      - "7. Define and send": tasks.md
      - "8. Transactions and slow tasks": transactions.md
      - "9. Retries": retries.md
      - "10. Your application": application.md
      - "11. Tests": testing.md
      - "12. Workers": workers.md
      - "13. Deploy changed code": deploying.md
      - "14. Checklist for production": production.md
      - "15. What is not guaranteed": not-guaranteed.md
  - Features:
      - The data layer:
          - queues.md
          - handlers.md
          - keys.md
          - typed-cache.md
          - caches.md
          - topics.md
          - coming-from-redis.md
          - tables.md
      - Tasks:
          - calls.md
          - limits.md
          - schedules.md
          - model-changes.md
          - workflows.md
          - workflow-versions.md
          - middleware.md
          - coming-from.md
      - Operations:
          - dashboard.md
          - monitoring.md
          - analysis.md
          - troubleshooting.md
      - Databases and systems:
          - sqlite.md
          - postgresql.md
          - mysql.md
          - windows.md
  - Reference:
      - Rules:
          - transaction-rules.md
          - failures.md
          - replay.md
          - resources.md
          - drivers.md
          - model-rules.md
          - frameworks.md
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
      - fields.md
      - file-formats.md
      - stored-calls.md
      - sql.md
      - benchmarks.md
      - upgrading.md
  - Development:
      - architecture.md
      - contributing.md
      - guarantees.md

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
