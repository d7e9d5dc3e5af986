// Makes the page see five compose projects, a recording and a shadow policy, by replacing the real daemon's responses.

const addresses = new Map();
const addressOf = (name) => addresses.get(name) ?? addresses.set(name, `10.42.9.${addresses.size + 1}`).get(name);
const container = (project, suffix = '1') => {
  const name = `${project.replace('/', '-')}-${suffix}`;
  return { kind: 'container', name, project, address: addressOf(name) };
};
const endOf = (end) => {
  if (typeof end !== 'string') return end;
  return end.includes('/') ? container(end) : { name: end, address: addressOf(end) };
};
const calls = (from, ...targets) => targets.map((to) => ({ source: endOf(from), destination: { ...endOf(to), port: 443 } }));
const denied = (from, to) => ({ ...calls(from, to)[0], verdict: 'denied' });
const domains = (...names) => names.map((name) => `domain:${name}.example`);
const visitors = (length, to) => Array.from({ length }, (_, n) => calls({ address: `198.51.100.${n}` }, to)).flat();

const accounts = 'accounting-and-warehouse-management-staging';
const lines = [
  // This container has since lost its address to an instance of the service `api`.
  calls({ ...container('blog/cron', 'run-77aa01'), address: container('shop/api').address }, 'blog/db'),
  visitors(80, 'shop/web'),
  calls({ kind: 'host', name: 'h1', address: '10.42.1.1' }, 'shop/web', 'wiki/app'),
  calls('shop/web', 'shop/api', 'shop/cache'),
  calls(container('shop/web', '2'), 'shop/api'),
  // This flow has no project.
  calls({ ...container('shop/web', '2'), project: undefined }, 'shop/cache'),
  calls('shop/api', 'shop/db', 'shop/cache', 'shop/queue', ...domains('api.payments', 'tax')),
  calls(container('shop/api', 'run-3f9a1c'), 'shop/db'),
  calls('shop/worker', 'shop/queue', 'shop/db', ...domains('smtp.mail', 'invoices-production-archive.s3.eu-central-1.storage')),
  calls(container('shop/worker', 'run-0b12de'), 'shop/db'),
  denied('shop/worker', 'domain:pypi.example'),
  visitors(2, 'blog/nginx'),
  calls('blog/nginx', 'blog/wordpress'),
  calls('blog/wordpress', 'blog/db', ...domains('api.wordpress', 'downloads.wordpress', 'smtp.mail')),
  denied('blog/wordpress', 'shop/db'),
  calls('device:laptop', 'wiki/app', 'metrics/grafana'),
  calls('wiki/app', 'wiki/db', 'wiki/search', ...domains('login', 'avatars', 'WWWWWWWWWWWWWWWWWWWWWWWW')),
  calls('metrics/grafana', 'metrics/prometheus', ...domains('plugins.grafana')),
  calls('metrics/prometheus', 'metrics/alertmanager', 'shop/api', 'wiki/app'),
  calls('metrics/alertmanager', ...domains('hooks.chat', 'events.pager')),
  calls(`${accounts}/frontend`, `${accounts}/nightly-reconciliation-of-invoices-and-incoming-payments-job`),
  calls(`${accounts}/nightly-reconciliation-of-invoices-and-incoming-payments-job`, `${accounts}/db`, ...domains('bank', 'rates')),
  calls({ kind: 'container', name: 'backup-of-all-the-volumes', address: '10.42.8.1' }, ...domains('vault')),
].flat().map((line, n) => ({ time: new Date().toISOString(), first: n, count: 1, protocol: 6, why: 'rule 1', verdict: 'allowed', ...line }));

const rules = [
  'allow tcp/80 from 10.42.1.1/32 to project:shop/web',
  'allow tcp/5432 from project:shop/api to project:shop/db',
  'allow tcp/22 from 10.42.1.1/32 to any',
  'deny any from any to domain:*',
];
const text = `# Health checks\n${rules[0]}\n\n# The last resort\ndefault deny\n  # Orders <img src=x>\n# and stock\n${rules.slice(1).join('\n')}\n`;
const now = Math.floor(Date.now() / 1000);
const why = 'rule 7: deny any from any to domain:*';
const instance = { id: 'api', host: 'h1', address: container('shop/api').address, port: 443, health: 'passing', reachable: true };

const responses = {
  'flows/recent': { lines, gaps: [], cursors: [], has_more: false },
  services: [{ name: 'api', vips: [], conflicts: [], instances: [instance] }],
  policies: { default: 'deny', origin: 'file', rules, text, hits: [0, 1200, 7, 0], in_kernel: [1, 3] },
  'policies/learning': {
    recording: { since: now - 600, until: now + 3000, kinds: 42, is_running: true },
    shadow: {
      since: now - 300,
      rules: 7,
      more: 3,
      findings: [
        { from: 'project:shop/web', to: 'domain:pypi.example', traffic: 'dns', count: 12, why },
        { from: `project:${accounts}/frontend`, to: 'project:shop/db', traffic: 'tcp/5432', count: 1, why: 'default deny' },
      ],
    },
  },
};

const realFetch = fetch;
window.fetch = async (url, options) => {
  const response = responses[url.replace('/v1/overlay/', '').split('?')[0]];
  return response ? Response.json(response) : realFetch(url, options);
};
