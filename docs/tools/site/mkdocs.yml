# Settings of Zensical. __main__.py adds the address, the navigation and the sections of llms.txt.
site_name: mosec-cluster
site_description: Serves machine-learning models from Python, on one machine or on a cluster.
docs_dir: pages
use_directory_urls: false
extra_css: [assets/site.css]
theme:
  font: false # would come from another host
  features:
    - content.code.copy
    - navigation.footer
    - navigation.path
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/sun, name: Use the dark theme}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/moon, name: Use the light theme}
validation:
  invalid_links: true
  invalid_link_anchors: true
# Only syntax that GitHub also shows, with the same anchors.
markdown_extensions:
  - tables
  - sane_lists
  - toc:
      permalink: true
      toc_depth: 3
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}
  - pymdownx.highlight: {pygments_lang_class: true}
  - pymdownx.superfences:
      custom_fences:
        - {name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format ""}
