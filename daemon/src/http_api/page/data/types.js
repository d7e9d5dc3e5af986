// The fields of the daemon's responses that the page reads. Only the type checker loads this file: `tsc -p jsconfig.json`.

/**
 * @typedef {'bad' | 'warn' | 'idle' | 'good'} Level
 * @typedef {{ code: string, what: string, why?: string, next?: string }} Problem
 * @typedef {{
 *   name: string, id?: string, kind: string, version?: string, commit?: string, subnets: string[], problems: Problem[],
 *   control: string, data: string, arriving: string, rtt_us?: number, loss_percent?: number, silent_ms?: number,
 *   encapsulation: string, cipher?: string, authenticated: boolean, handshake_age_ms?: number, mtu?: number,
 *   endpoint?: string, endpoints: string[], relay?: string, over_tcp?: boolean, no_direct_path?: Problem,
 *   tx_bytes: number, rx_bytes: number, tx_packets: number, rx_packets: number,
 * }} Peer
 * @typedef {{
 *   health: string, ready: boolean, peers: Peer[], flows: { count: number, limit: number }, drops: Record<string, number>,
 *   host: { name: string, id: string, cluster: string, addresses: string[], prefixes: string[], endpoints: number, mtu: number },
 *   daemon: { version: string, commit?: string, started: string }, fast_path?: { enabled: boolean, reason?: string },
 *   problems: Problem[], fallbacks: Problem[], warnings?: Problem[], sites?: SiteList,
 *   edge?: { address: string, purpose: string, name: string, announcer?: string, standbys: string[], note?: string }[],
 *   mesh?: { proxy: string, connections: number, addresses: string[], services: { name: string }[] },
 * }} Status
 */

/**
 * @typedef {{
 *   id: string, host: string, address: string, port?: number, health: string, reachable: boolean, ejected?: boolean,
 *   draining?: boolean, active: number, tags: string[], meta: Record<string, string>,
 *   checks: { id: string, name: string, health: string }[],
 * }} Instance
 * @typedef {{
 *   name: string, vips: string[], ports: { port: number, target?: number, proto: string }[], active: number,
 *   instances: Instance[], conflicts: { host: string }[],
 * }} Service
 */

/**
 * @typedef {{
 *   name: string, to: string[], instances: number, proxies: string[], certificate: string, notes: string[],
 *   expires?: string, claimed_under?: string, trial_until?: string,
 * }} Site
 * @typedef {{ name: string, public: string[], hosts: { name: string, state: string, addresses: string[] }[] }} SiteProxy
 * @typedef {{ sites: Site[], more: number, proxies: SiteProxy[] }} SiteList
 * @typedef {Record<string, any>} Keys The keys of a site or a rule. A hidden value is null.
 * @typedef {{
 *   site: Site, definition: ?Keys, hides_paths: boolean, origins: { settings: string[], is_closed: boolean }[],
 *   pools: Record<string, { id: string, host: string, address: string, weight: number }[]>,
 *   certificates: Record<string, { name: string, source: string, fingerprint: string, expires?: string, failures: number, note?: string }>,
 *   failures: Record<string, { instance: string, address: string, more: number, reason: string, cause: string, is_bypassed: boolean }[]>,
 * }} SiteDetail
 * @typedef {{ site: string, service: string, statuses: number[], waits: number[], reasons?: Record<string, number> }} Figure
 * @typedef {{ at_ms: number, figures: Figure[], more?: number, wait_bounds_ms: number[] }} Reading
 * @typedef {{ side?: string, client: string, counts: Figure }} MeshPair
 */

/**
 * @typedef {{ address: string, port?: number, name?: string, kind?: string, project?: string }} End
 * @typedef {{
 *   host: string, time: string, first: string, count: number, verdict: string, why: string, protocol: number,
 *   source: End, destination: End, service?: [string, number],
 * }} Line
 * @typedef {{
 *   lines: Line[], gaps: { host: string, why: string }[], cursors: [string, { after: number, missed: number }][],
 *   has_more: boolean, may_watch_all?: boolean,
 * }} Round
 * @typedef {{
 *   protocol: string, source: string, destination: string, peer?: string, state: string,
 *   bytes: number, reply_bytes: number, idle_ms: number,
 *   source_pod?: string, source_container?: string, destination_pod?: string, destination_container?: string,
 * }} Flow
 * @typedef {{
 *   packet: string, outcome: string, missing?: string,
 *   steps: { host: string, step: string, outcome: string, text: string, permit?: string }[],
 * }} Trace
 * @typedef {{
 *   openness: 'anybody' | 'authenticated' | 'restricted' | 'nobody', kind: string, name: string, hosts: string[], who: string,
 *   leads_to: string[], traffic: string[], limits_requests: boolean, decided_by: string[],
 * }} ExposedWay
 * @typedef {{ ways: ExposedWay[], unanswered: { host: string, why: string }[], notes: string[] }} Exposure
 */

/**
 * @typedef {{
 *   default: string, rules: string[], hits: number[], origin: string, cluster?: number, text?: string, in_kernel?: number[],
 * }} Policy
 * @typedef {{ since: number, until: number, kinds: number, is_running: boolean }} Recording
 * @typedef {{ from: string, to: string, traffic: string, count: number, why: string }} Finding
 * @typedef {{ since: number, rules: number, findings: Finding[], more: number }} Shadow
 * @typedef {{ recording?: ?Recording, shadow?: ?Shadow }} Learning
 */

/**
 * @typedef {object} Data The responses that the current view has asked for.
 * @property {Status} status
 * @property {Service[]} [services]
 * @property {SiteList} [sites]
 * @property {SiteDetail} [site]
 * @property {{ name: string, zone?: string, region?: string }[]} [nodes]
 * @property {{ id: string, expires: string, state: string }[]} [certificates]
 * @property {{ id: string, output: string }[]} [checks]
 * @property {{ pairs: MeshPair[], wait_bounds_ms: number[] }} [mesh]
 * @property {{ flows: Flow[], more: boolean }} [flows]
 * @property {Policy} [policy]
 * @property {Learning} [learning]
 * @property {{ name: string, internal: boolean, hosts: string[], notes: string[] }[]} [networks]
 * @property {{ devices: { name: string, host: string, state: string, networks: string[], addresses: string[], expires?: string }[] }} [devices]
 * @property {{
 *   containers: { name: string, host: string, network: string, addresses: string[] }[],
 *   matching: number, by_network: Record<string, number>,
 * }} [containers]
 */

/**
 * @typedef {{ view: string, name: string, query: URLSearchParams }} Route
 *
 * @typedef {object} View
 * @property {(route: Route, status?: Status) => { [part in keyof Data]?: string }} [needs] The paths to fetch beside the status.
 * @property {(data: Data, route: Route) => Promise<unknown>} [follow] Work after each refresh, which may wait for other hosts.
 * @property {(data: Data, route: Route) => unknown} draw Returns the view's content.
 */

export {};
