// Checks the built documentation site. Usage: node check.mjs SOURCE_DIR SITE_DIR
import { existsSync, readFileSync, readdirSync } from 'node:fs';
import { dirname, join, relative } from 'node:path';
import { createContext, runInContext } from 'node:vm';

// Terms that users search for, and the page that must be the first result.
const SEARCHES = {
  'high availability': 'concepts/high-availability.html',
  'load balancing': 'concepts/load-balancing.html',
  mTLS: 'concepts/security.html',
  SSO: 'guides/sso.html',
  egress: 'guides/resources.html',
  'connection pool': 'guides/databases.html',
  'TLS inspection': 'guides/proxies.html',
  presigned: 'guides/folders.html',
  multipart: 'guides/folders.html',
};

const [source, site] = process.argv.slice(2);
const filesIn = (dir) =>
  readdirSync(dir, { withFileTypes: true }).flatMap((entry) =>
    entry.isDirectory() ? filesIn(join(dir, entry.name)) : [join(dir, entry.name)],
  );
const errors = [];

// mdBook silently skips pages that SUMMARY.md does not list.
const summary = readFileSync(join(source, 'SUMMARY.md'), 'utf8');
for (const page of filesIn(source).map((file) => relative(source, file))) {
  if (page.endsWith('.md') && page !== 'SUMMARY.md' && !summary.includes(`(${page})`)) {
    errors.push(`${page} is not listed in SUMMARY.md`);
  }
}

// A link to a file outside docs/ works in the repository but not on the site.
for (const page of filesIn(site).filter((file) => file.endsWith('.html'))) {
  for (const [, link] of readFileSync(page, 'utf8').matchAll(/<(?:a|img) [^>]*?(?:href|src)="([^"#:]+)[#"]/g)) {
    const target = join(dirname(page), link);
    if (relative(site, target).startsWith('..') || !existsSync(target)) {
      errors.push(`${relative(site, page)} has a broken link: ${link}`);
    }
  }
}

// Run the site's own search library on its own index.
const browser = createContext({ search: {} });
runInContext('var window = globalThis', browser);
for (const prefix of ['elasticlunr', 'searchindex']) {
  const script = readdirSync(site).find((name) => name.startsWith(prefix));
  runInContext(readFileSync(join(site, script), 'utf8'), browser);
}
const index = browser.elasticlunr.Index.load(browser.search.index);
for (const [term, expected] of Object.entries(SEARCHES)) {
  const [first] = index.search(term, browser.search.search_options);
  const found = first ? browser.search.doc_urls[first.ref] : 'nothing';
  console.log(`search "${term}": ${found}`);
  if (found.split('#')[0] !== expected) errors.push(`searching for "${term}" finds ${found}, expected ${expected}`);
}

errors.forEach((error) => console.error(error));
process.exitCode = errors.length ? 1 : 0;
