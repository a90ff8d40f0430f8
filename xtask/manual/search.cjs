// Prints the first results of the built site's search, with the site's own scripts:
//
//     node xtask/manual/search.cjs target/manual/site "consumer lag" "node is down"

const fs = require("node:fs");
const path = require("node:path");
const vm = require("node:vm");

const [site, ...queries] = process.argv.slice(2);
const script = (prefix) => path.resolve(site, fs.readdirSync(site).find((name) => name.startsWith(prefix)));
globalThis.elasticlunr = require(script("elasticlunr"));
globalThis.window = { search: {} };
vm.runInThisContext(fs.readFileSync(script("searchindex"), "utf8"));

const index = elasticlunr.Index.load(window.search.index);
for (const query of queries) {
  console.log(query);
  for (const { ref, doc } of index.search(query, window.search.search_options).slice(0, 5)) {
    console.log(`  ${window.search.doc_urls[ref]}  ${doc.breadcrumbs}`);
  }
}
