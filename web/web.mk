# The console and the playground. Their built pages are committed, so that Cargo and pip do not need Node.js.

NODE_MODULES := web/node_modules/.installed
BUILT_PAGES := $(foreach page,mosectl/assets/console gateway/assets/playground,$(page).html.gz $(page).NOTICE)

$(NODE_MODULES): web/package.json web/package-lock.json
	cd web && npm ci --include=dev
	@touch $@

web-fresh: $(NODE_MODULES) ## build both pages in target/web-pages
	cd web && for page in console playground; do \
	  NODE_ENV=production npx vite build --mode $$page --logLevel warn --outDir "$(CURDIR)/target/web-pages" || exit; done

# Cargo would compile again if an unchanged file had a new time.
web: web-fresh ## update the built pages in mosectl/assets and gateway/assets
	@for file in $(BUILT_PAGES); do \
	  fresh=target/web-pages/$$(basename $$file); cmp -s $$fresh $$file || cp -v $$fresh $$file || exit; done

check-web: web-fresh ## lint and test the code in web/, and compare a fresh build with the committed pages
	cd web && npm run --silent check
	@for file in $(BUILT_PAGES); do \
	  cmp target/web-pages/$$(basename $$file) $$file || { echo "$$file is out of date: run make web" >&2; exit 1; }; done
