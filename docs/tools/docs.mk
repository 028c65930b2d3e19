# The manual. CONTRIBUTING.md explains how to change it.

# Address at which the site is published. llms.txt and the sitemap need it.
SITE_URL ?= http://127.0.0.1:8800/
MERMAID := docs/tools/site/node_modules/.installed

$(MERMAID): docs/tools/site/package.json docs/tools/site/package-lock.json
	cd docs/tools/site && npm ci
	@touch $@

docs: target/docs-venv/.installed $(MERMAID) ## build the manual as a site in target/docs/site, and check its links
	target/docs-venv/bin/python -m docs.tools.site --url '$(SITE_URL)' . target/docs

serve-docs: docs ## build that site, and serve it at http://127.0.0.1:8800
	@exec $(PYTHON) -m http.server --bind 127.0.0.1 --directory target/docs/site 8800

# The tutorial mostly waits for one model to load, so the other tests run beside it.
test-docs: docs wheel-dev $(MODELS)/.wheel-dev ## check the site and the code in the manual, and run the tutorial
	$(BIN)/$(PYTEST) $(PARALLEL) 3 tests/repository/manual

reference: wheel-dev ## update the generated parts of docs/reference, and the schema of manifests
	$(BIN)/python -m docs.tools.reference
	MOSEC_WRITE_DOCS=1 $(CARGO) test --quiet --workspace --test metrics_page
