site_name: dengine_sm
site_description: Write, test and run a replicated state machine in Python
site_dir: build/site

theme:
  name: material
  font: false # the default fonts come from another host
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default, primary: blue grey}
    - {media: "(prefers-color-scheme: dark)", scheme: slate, primary: blue grey}

extra:
  polyfills: [assets/iframe-worker.js] # without one, the offline plugin loads it from another host
extra_css: [assets/manual.css]

hooks: [docs/hooks.py]
exclude_docs: |
  /hooks.py
  __pycache__/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
not_in_nav: /repository/

markdown_extensions:
  - admonition
  - attr_list
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

plugins:
  - search:
      separator: '[\s\-_.,:=()\[\]"`/]+' # so that "chunk" finds apply_chunk
  - offline
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            extensions: ["docs/hooks.py:ManualDocstrings"]
            docstring_options: {warnings: false} # docstrings leave out what annotations say
            docstring_section_style: list
            filters: ["!^_"]
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_if_no_docstring: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

nav:
  - Overview: index.md
  - Get started:
      - howto/install.md
      - tutorial.md
      - howto/web-service.md
      - howto/choose-an-interface.md
      - howto/choose-a-backend.md
      - howto/split-a-machine.md
      - howto/test-an-application.md
      - howto/deploy.md
      - howto/old-and-new-code.md
      - howto/go-to-production.md
  - Call a server:
      - howto/inspect-an-application.md
      - howto/export-to-sql.md
      - howto/use-the-client.md
      - howto/exactly-once.md
      - howto/key-value.md
      - howto/use-etcd-clients.md
  - Write a plugin:
      - tutorial-backend.md
      - howto/engine-on-a-server.md
      - howto/custom-state-machine.md
      - howto/change-a-state-machine.md
      - howto/twenty-methods.md
      - howto/prove-a-backend.md
      - howto/write-a-log.md
      - howto/write-a-backup-target.md
  - Operate:
      - howto/operate-a-node.md
      - howto/back-up.md
      - howto/observe.md
      - howto/undo-a-mistake.md
      - howto/one-off-fix.md
      - howto/erase-data.md
      - howto/read-the-history.md
      - howto/serve-other-machines.md
      - howto/choose-a-log.md
      - howto/run-a-cluster.md
      - howto/cluster-failures.md
      - howto/upgrade.md
      - howto/upgrade-from-d706cf8.md
  - Concepts:
      - explanation/architecture.md
      - explanation/durability.md
      - explanation/determinism.md
      - explanation/cluster.md
      - benchmarks.md
  - Reference:
      - reference/machine.md
      - reference/values.md
      - reference/tables.md
      - reference/tasks.md
      - reference/connect.md
      - reference/locations.md
      - reference/config.md
      - reference/cli.md
      - reference/conformance.md
      - reference/commands.md
      - reference/formats.md
  - Python API:
      - api/index.md
      - api/node.md
      - api/application.md
      - api/client.md
      - api/kv.md
      - api/engine.md
      - api/contract.md
      - api/plugins.md
      - api/log.md
      - api/conformance.md
      - api/config.md
      - api/errors.md
  - Project:
      - repository/CHANGELOG.md
      - repository/CONTRIBUTING.md
