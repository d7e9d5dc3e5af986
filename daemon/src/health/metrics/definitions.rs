//! Every metric there is: name, unit, labels and meaning. The tables of docs/reference/metrics.md are generated from this file.
//!
//! Names are `overlay_<subsystem>_<what>_<unit>`; a counter ends in `_total` on the page. Labels take few values: names of
//! peers and services, ids of instances and checks, and fixed strings from this program; never an address, a port or a flow.

/// The type of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MetricKind {
    /// Only grows while the daemon runs.
    Counter,
    /// Goes up and down.
    Gauge,
    /// Counts observations in buckets.
    Histogram,
}

/// One metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MetricDefinition {
    /// The name without unit.
    pub stem: &'static str,
    /// The unit; empty for none.
    pub unit: &'static str,
    /// Its kind.
    pub kind: MetricKind,
    /// Its labels, in order.
    pub labels: &'static [&'static str],
    /// Its description, in one sentence.
    pub help: &'static str,
}

impl MetricDefinition {
    /// The name a query uses.
    #[cfg(test)]
    pub(crate) fn name(&self) -> String {
        let unit = if self.unit.is_empty() { String::new() } else { format!("_{}", self.unit) };
        let end = if self.kind == MetricKind::Counter { "_total" } else { "" };
        format!("{}{unit}{end}", self.stem)
    }
}

macro_rules! metrics {
    ($($section:literal {
        $($variant:ident = $kind:ident $stem:literal $unit:literal [$($label:literal)*] $help:literal $(manual: $manual:literal)?;)*
    })*) => {
        /// The manual's sections with their metrics. Each row has the text after `manual:`, or else the help text.
        #[cfg(test)]
        pub(super) const MANUAL: &[(&str, &[(Metric, &str)])] =
            &[$(($section, &[$((Metric::$variant, [$($manual,)? $help][0]),)*]),)*];

        /// Names a metric.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        #[repr(usize)]
        pub(crate) enum Metric {
            $($($variant,)*)*
        }

        impl Metric {
            /// Every metric, in the order of the page.
            pub(crate) const ALL: &'static [Self] = &[$($(Self::$variant,)*)*];

            /// The metric's definition.
            #[must_use]
            pub(crate) fn definition(self) -> MetricDefinition {
                match self {
                    $($(Self::$variant => MetricDefinition {
                        stem: $stem,
                        unit: $unit,
                        kind: MetricKind::$kind,
                        labels: &[$($label,)*],
                        help: $help,
                    },)*)*
                }
            }
        }
    };
}

metrics! {
    "The daemon" {
        BuildInfo = Gauge "overlay_build_info" "" ["version"]
            "Always 1. The label is the running release."
            manual: "Always 1.";
        DaemonStart = Gauge "overlay_daemon_start_time" "seconds" []
            "When the daemon started, in seconds since 1970."
            manual: "Unix time.";
        DaemonReady = Gauge "overlay_daemon_ready" "" []
            "1 once startup is complete and every member has been tried."
            manual: "1 once started and every member has been tried.";
        DaemonUnpublished = Gauge "overlay_daemon_unpublished_entries" "" ["kind"]
            "Names, labels, instances and other entries of this host that exceed what one host may publish."
            manual: "Entries of this host that other hosts do not get.";
        DaemonProblems = Gauge "overlay_daemon_problems" "" []
            "Problems of this host that overlayctl status shows; those of single peers are not counted."
            manual: "Problems in `status`, without those of peers.";
        DaemonFallbacks = Gauge "overlay_daemon_fallbacks" "" []
            "Faults that the daemon works around, and things that it leaves out; overlayctl status names them."
            manual: "Active [fallbacks](errors.md#fallbacks).";
        DaemonReloads = Counter "overlay_daemon_reloads" "" ["outcome"]
            "Reloads of the configuration, applied or refused."
            manual: "`applied` or `refused`.";
        CertificateExpiry = Gauge "overlay_certificate_expiry_time" "seconds" []
            "When this host's certificate expires, in seconds since 1970; only on a member with a certificate."
            manual: "Unix time. Only on a member with a certificate.";
        IssuerRoom = Gauge "overlay_issuer_room" "hosts" []
            "Hosts that this issuer can still admit; only on an issuer."
            manual: "Hosts that this issuer can still admit. Only on an issuer.";
        IssuerTokenExpiry = Gauge "overlay_issuer_token_expiry_time" "seconds" []
            "When the first token in use expires, in seconds since 1970; only on an issuer that has one."
            manual: "Unix time. The first expiry among the tokens in use. Only on an issuer that has one.";
        IssuerTokensEnding = Gauge "overlay_issuer_tokens_ending" "" []
            "Tokens in use that soon admit no more hosts, or have just ended; only on an issuer."
            manual: "Tokens that `status` warns of. Only on an issuer.";
        PolicyInfo = Gauge "overlay_policy_info" "" ["revision"]
            "Always 1; the label is a hash of the active policy, equal on hosts with the same rules."
            manual: "Always 1. The label is a hash of the active policy.";
        PolicyRules = Gauge "overlay_policy_rules" "" []
            "Active rules, not counting the default."
            manual: "Active rules, without the default.";
        PolicyWarnings = Gauge "overlay_policy_warnings" "" []
            "Rules that do not do what they seem to."
            manual: "Misleading rules, which `status` explains.";
        KubernetesPolicies = Gauge "overlay_kubernetes_policies" "" ["kind"]
            "Network policies that this node enforces: `NetworkPolicy` or `ClusterNetworkPolicy`."
            manual: "`NetworkPolicy` or `ClusterNetworkPolicy`.";
        KubernetesDropped = Counter "overlay_kubernetes_dropped" "packets" ["pod_namespace" "direction" "reason"]
            "Packets from (`outbound`) or to (`inbound`) this node's pods that the filter has dropped."
            manual: "Drops by the namespace of the local pod that sent (`outbound`) or was to get (`inbound`) the packet. \
                Only on a node, and without traffic between a pod and its node.";
        KubernetesRequests = Counter "overlay_kubernetes_api_requests" "" ["program" "verb"]
            "Requests of the agent or the issuer to the API server."
            manual: "Requests of the `agent` or the `issuer`: `list`, `stream` for a list sent as a watch, `watch`, `get` or \
                `write`. Only on a node.";
        KubernetesFailures = Counter "overlay_kubernetes_api_failures" "" ["program"]
            "Requests that the API server did not answer, or answered with 429 or a server error."
            manual: "Requests without a response, or with 429 or 5xx. Only on a node.";
        KubernetesProblems = Gauge "overlay_kubernetes_problems" "" ["program"]
            "Problems of the agent or the issuer."
            manual: "Problems of the `agent` or the `issuer`. Absent while it does not run. Only on a node.";
        KubernetesAdmitting = Gauge "overlay_kubernetes_issuer_admitting" "" []
            "Whether the issuer can admit nodes."
            manual: "1 while nodes can join. Only on the issuer's node.";
        KubernetesUnavailable = Gauge "overlay_kubernetes_unavailable_nodes" "" []
            "Nodes with the condition NetworkUnavailable."
            manual: "Nodes with `NetworkUnavailable`. Only on the issuer's node.";
        KubernetesWaiting = Gauge "overlay_kubernetes_waiting_services" "" []
            "Services of the type LoadBalancer that wait for an address."
            manual: "Services that wait for an address. Only on the issuer's node.";
        KubernetesPoolAddresses = Gauge "overlay_kubernetes_pool_addresses" "" ["pool" "state"]
            "Addresses of an AddressPool: `used` or `free`."
            manual: "`used` or `free`, which is counted up to 1,024. Only on the issuer's node.";
        KubernetesAudited = Gauge "overlay_kubernetes_audited_policies" "" []
            "Network policies in audit mode.";
        KubernetesPods = Gauge "overlay_kubernetes_pods" "" ["state"]
            "Pods known to this node's network policies: `own`, `remote`, or `awaited` for local pods whose labels are \
             missing."
            manual: "`own`, `remote`, or `awaited` while a local pod's labels are missing.";
        PolicyClusterRevision = Gauge "overlay_policy_cluster_revision" "" []
            "The revision of the cluster's policy in effect here, or 0 if the host's own policy applies."
            manual: "0 if the host's own policy applies.";
        PolicyChanges = Counter "overlay_policy_changes" "" ["outcome"]
            "Revisions of the cluster's policy that were applied here, refused, or rolled back unconfirmed (lapsed)."
            manual: "Revisions `applied`, `refused`, or `lapsed` without confirmation.";
        PolicyAudited = Counter "overlay_policy_audited_connections" "" ["gate"]
            "New connections that passed only because a network policy of Kubernetes is on audit."
            manual: "Connections that only audit mode let pass: `egress` or `ingress`.";
    }
    "Peers" {
        PeerInfo = Gauge "overlay_peer_info" "" ["peer" "kind" "encapsulation"]
            "Always 1; the labels say member or foreign, and how packets to it are carried now."
            manual: "Always 1. `kind` is `member` or `foreign`.";
        PeerControl = Gauge "overlay_peer_control_state" "" ["peer"]
            "Whether gossip reaches the member: 0 down, 1 never heard of, 2 suspect, 3 up. Members only."
            manual: "Gossip with a member: 0 down, 1 never heard, 2 suspect, 3 up.";
        PeerData = Gauge "overlay_peer_data_state" "" ["peer"]
            "Whether packets come back from the peer: 0 down, 1 nothing known, 2 up."
            manual: "0 down, 1 unknown, 2 up. A foreign peer is up for 180 s after each packet from it.";
        PeerRoundTrip = Gauge "overlay_peer_round_trip" "seconds" ["peer"]
            "Smoothed round trip of data-path probes through the encapsulation in use. Members only, from the first \
             answer on."
            manual: "Smoothed, from probes through the tunnel. Members only.";
        PeerLoss = Gauge "overlay_peer_probe_loss" "ratio" ["peer"]
            "The share of the last 32 tunnel probes that were lost. Members only, after the first answer."
            manual: "Over the last 32 probes. Members only.";
        PeerBypass = Gauge "overlay_peer_bypass_info" "" ["peer" "relay"]
            "1 for a member without a direct path. The label names its relay, and is empty if it is reached over TCP."
            manual: "Always 1. `relay` is empty for a member that is reached over TCP. Only on a host that lacks a direct path.";
        RelayedDatagrams = Counter "overlay_relay_forwarded" "datagrams" []
            "WireGuard datagrams that this host has relayed for others."
            manual: "Relayed for other members.";
        RelayedBytes = Counter "overlay_relay_forwarded" "bytes" []
            "The bytes of those datagrams."
            manual: "Their bytes.";
        RelayStreams = Gauge "overlay_relay_streams" "" []
            "Open WebSockets that carry datagrams, in both directions."
            manual: "Open WebSockets, whichever end called.";
        PeerHandshakeAge = Gauge "overlay_peer_handshake_age" "seconds" ["peer"]
            "Time since the last WireGuard handshake, from the first one on."
            manual: "A busy WireGuard tunnel has a handshake every two minutes, and an idle one has none.";
        PeerMtu = Gauge "overlay_peer_mtu" "bytes" ["peer"]
            "The largest inner packet that reaches the peer in one piece."
            manual: "The largest unfragmented inner packet.";
        PeerSentBytes = Counter "overlay_peer_sent" "bytes" ["peer"]
            "Inner bytes sent to the peer."
            manual: "Inner bytes.";
        PeerReceivedBytes = Counter "overlay_peer_received" "bytes" ["peer"]
            "Inner bytes received from the peer."
            manual: "Inner bytes.";
        PeerSentPackets = Counter "overlay_peer_sent" "packets" ["peer"]
            "Inner packets sent to the peer."
            manual: "Inner packets, counting each segment.";
        PeerReceivedPackets = Counter "overlay_peer_received" "packets" ["peer"]
            "Inner packets received from the peer."
            manual: "Inner packets.";
    }
    "Packets" {
        FilterAcceptedPackets = Counter "overlay_filter_accepted" "packets" ["direction"]
            "Packets the filter let pass, outbound (from containers) or inbound (from peers)."
            manual: "`outbound` from containers, `inbound` from peers.";
        FilterAcceptedBytes = Counter "overlay_filter_accepted" "bytes" ["direction"]
            "Inner bytes of the packets that the filter allowed."
            manual: "Inner bytes.";
        FilterDropped = Counter "overlay_filter_dropped" "packets" ["reason"]
            "Packets dropped by source checks, filter, connection tracking and MTU."
            manual: "Drops [in the filter](drop-reasons.md#in-the-filter).";
        FilterAnswers = Counter "overlay_filter_answers" "packets" []
            "ICMP errors and TCP resets sent for dropped packets."
            manual: "ICMP errors and TCP resets sent.";
        PathDropped = Counter "overlay_path_dropped" "packets" ["reason"]
            "Datagrams and packets dropped before the filter saw them, or after it let them pass."
            manual: "Drops [outside the filter](drop-reasons.md#before-and-after-the-filter).";
    }
    "Tracked flows" {
        ConntrackFlows = Gauge "overlay_conntrack_flows" "" []
            "Flows tracked.";
        ConntrackLimit = Gauge "overlay_conntrack_limit_flows" "" []
            "The maximum number of tracked flows."
            manual: "`limits.conntrack_entries`.";
        ConntrackSaves = Counter "overlay_conntrack_saves" "" ["outcome"]
            "Attempts to save the flows for a restart, done or failed."
            manual: "Saves for a restart: `done` or `failed`.";
        ConntrackSaved = Gauge "overlay_conntrack_saved_flows" "" []
            "Flows in the last saved file."
            manual: "Flows in the last save.";
        ConntrackSaveTime = Gauge "overlay_conntrack_save_duration" "seconds" []
            "How long the last save took.";
        FastPathEnabled = Gauge "overlay_fast_path_enabled" "" []
            "1 if the kernel carries flows that the daemon has allowed, else 0."
            manual: "1 or 0.";
        FastPathFlows = Gauge "overlay_fast_path_flows" "" []
            "Flows that the kernel carries.";
        FastPathLimit = Gauge "overlay_fast_path_limit_flows" "" []
            "The maximum number of flows that the kernel can carry."
            manual: "The most that it can carry.";
        FastPathPackets = Counter "overlay_fast_path_packets" "" []
            "Packets that the kernel has carried. The other packet counters include them."
            manual: "The other packet counters include these.";
    }
    "Names and ports" {
        DnsQueries = Counter "overlay_dns_queries" "" ["outcome"]
            "DNS queries: answered, forwarded, failed after forwarding, refused, or not a valid query \
             (malformed)."
            manual: "`answered` locally, `forwarded`, `failed` after forwarding, `refused` or `malformed`.";
        DnsNames = Gauge "overlay_dns_names" "" ["kind"]
            "Names known here, of hosts or containers."
            manual: "`host` or `container`.";
        DnsLearned = Gauge "overlay_dns_learned_addresses" "" []
            "Pairs of a domain name and an address that this node's pods have learned from the cluster's DNS."
            manual: "Name and address pairs that local pods have resolved.";
        DnsLearnedEvictions = Counter "overlay_dns_learned_evictions" "" []
            "Learned pairs of a name and an address that were evicted because their pod had too many."
            manual: "Pairs evicted because a pod had too many.";
        PortsPublished = Gauge "overlay_ports_published" "" []
            "Ports that this host publishes for containers."
            manual: "Published ports.";
    }
    "Services" {
        ServiceConnections = Counter "overlay_service_connections" "" ["service" "result"]
            "Connections from this host to services by their address: opened; of these tried again at another \
             instance (retried), without an answer (failed), over a limit (limited), or refused because no instance \
             was left (no_backend)."
            manual: "`opened`, and of those `retried`, `failed`, `limited` or `no_backend`.";
        ServiceActive = Gauge "overlay_service_connections_active" "" ["service"]
            "Connections from this host to the service now."
            manual: "An answered UDP flow counts, also towards `limits`, until idle for 10 s.";
        ServicePending = Gauge "overlay_service_pending" "" ["service"]
            "Open connections that no instance has answered yet."
            manual: "Connections not yet answered.";
        ServiceConnect = Histogram "overlay_service_connect" "seconds" ["service"]
            "How long instances took to accept a connection."
            manual: "Time until an instance answers.";
        ServiceBytes = Counter "overlay_service" "bytes" ["service" "direction"]
            "Bytes sent to the service by its address, and received."
            manual: "`sent` or `received`.";
        ServicePicks = Counter "overlay_service_backend_picks" "" ["service" "instance"]
            "Connections given to each instance."
            manual: "Connections per instance, labelled HOST/ID.";
        ServiceBackends = Gauge "overlay_service_backends" "" ["service" "state"]
            "Instances of the service as this host sees them: passing, warning, critical, draining."
            manual: "`passing`, `warning`, `critical` or `draining`.";
        ServiceEjected = Gauge "overlay_service_ejected" "" ["service"]
            "Instances that this host avoids because connections to them failed."
            manual: "Instances avoided after failed connections.";
        CheckStatus = Gauge "overlay_check_status" "" ["service" "instance" "check"]
            "Health checks of this host: 0 passing, 1 warning, 2 critical."
            manual: "Local checks: 0 passing, 1 warning, 2 critical.";
        HttpRequests = Counter "overlay_http_requests" "" ["code"]
            "Responses of the HTTP API for services, by status class."
            manual: "[HTTP API](http-api.md) responses: `2xx`, `4xx` or `5xx`.";
        HttpWaiting = Gauge "overlay_http_blocking_queries" "" []
            "HTTP requests that are waiting for a change."
            manual: "Requests waiting for a change.";
    }
    "Edge addresses" {
        EdgeAddresses = Gauge "overlay_edge_addresses" "" ["purpose" "state"]
            "Public and egress addresses, by this host's part in them."
            manual: "`public` or `egress`; this host is `announcing`, `standby`, `blocked` or `not_a_candidate`.";
        EdgeUnannounced = Gauge "overlay_edge_unannounced" "" ["purpose"]
            "Addresses that no reachable host announces.";
        EdgeTakeovers = Counter "overlay_edge_takeovers" "" []
            "Times that this host began to announce an address."
            manual: "Announcements that this host began.";
    }
    "Sites" {
        ProxyUp = Gauge "overlay_proxy_up" "" []
            "Whether this host's proxy serves requests."
            manual: "Only on hosts with a proxy. 1 while it serves requests.";
        ProxyConnections = Gauge "overlay_proxy_connections" "" []
            "Open connections of clients."
            manual: "Only on hosts with a proxy. Open connections of clients.";
        ProxyRequests = Counter "overlay_proxy_requests" "" ["site" "service" "status"]
            "Requests, by the class of their status."
            manual: "Only on hosts with a proxy, from a site's first request on. `1xx` to `5xx`.";
        ProxyWait = Histogram "overlay_proxy_wait" "seconds" ["site" "service"]
            "The time to the first byte of a response."
            manual: "Only on hosts with a proxy. The time to the first byte of a response.";
        ProxySent = Counter "overlay_proxy_sent" "bytes" ["site" "service"]
            "The bodies of responses."
            manual: "Only on hosts with a proxy. The bodies of responses.";
        ProxyAnswers = Counter "overlay_proxy_answers" "" ["site" "reason"]
            "Responses that the proxy has generated itself."
            manual: "Only on hosts with a proxy. Its [own responses](proxy.md#the-proxys-own-responses).";
        ProxyEvents = Counter "overlay_proxy_events" "" ["site" "service" "event"]
            "Retries, ejections, cache hits and the like."
            manual: "Only on hosts with a proxy. Retries, ejections and [other events](proxy.md#events).";
        ProxyCertificateExpiry = Gauge "overlay_proxy_certificate_expiry" "seconds" ["name" "source"]
            "When a certificate expires, as Unix time."
            manual: "Only on hosts with a proxy. Unix time. The inner authority has no name.";
        ProxyCertificateFailures = Gauge "overlay_proxy_certificate_failures" "" ["name" "source"]
            "Consecutive failed certificate orders."
            manual: "Only on hosts with a proxy. Consecutive failed certificate orders.";
    }
    "The mesh" {
        MeshUp = Gauge "overlay_mesh_up" "" []
            "Whether this host's mesh proxy serves requests."
            manual: "Only on hosts that need a mesh proxy. 1 while it serves requests.";
        MeshConnections = Gauge "overlay_mesh_connections" "" []
            "Open connections of its clients."
            manual: "Only on such hosts. Open connections of clients.";
        MeshRequests = Counter "overlay_mesh_requests" "" ["side" "client" "service" "status"]
            "Requests between services, by the class of their status."
            manual: "Only on such hosts, from the first request with that status on: `1xx` to `5xx`. The `side` is `client` \
                     for calls to a service in the mesh, and `server` for requests that rules check. One request can count \
                     on both.";
        MeshWait = Histogram "overlay_mesh_wait" "seconds" ["side" "client" "service"]
            "The time to the first byte of a response."
            manual: "Only on such hosts. The time to the first byte of a response.";
        MeshAnswers = Counter "overlay_mesh_answers" "" ["side" "client" "service" "reason"]
            "Responses that the mesh proxy has generated itself."
            manual: "Only on such hosts. The proxy's [own responses](proxy.md#the-proxys-own-responses), such as `request_denied`.";
        MeshEvents = Counter "overlay_mesh_events" "" ["side" "client" "service" "event"]
            "Retries, ejections, faults, audited requests and the like."
            manual: "Only on such hosts. Retries, `fault`, `audited` and [other events](proxy.md#events).";
    }
    "Gossip" {
        GossipReceived = Counter "overlay_gossip_received" "datagrams" []
            "Gossip datagrams accepted.";
        GossipSent = Counter "overlay_gossip_sent" "datagrams" []
            "Gossip datagrams sent.";
        GossipDropped = Counter "overlay_gossip_dropped" "datagrams" ["reason"]
            "Gossip datagrams not accepted or not sent."
            manual: "Rejected or unsent: `malformed`, `unknown_sender`, `unauthenticated`, `replayed`, `rate_limited`, \
                     `unknown_message` or `queue_full`.";
        GossipRecordsRefused = Counter "overlay_gossip_refused" "records" []
            "Records refused for an unknown owner, a wrong signature or an exceeded limit."
            manual: "Records with an unknown owner, a wrong signature or an exceeded limit.";
        GossipLabelsRefused = Counter "overlay_gossip_labels_refused" "addresses" []
            "Addresses whose labels were refused because the signer does not own them, or they are a host's own."
            manual: "Labels for a host's own address, or one that the signer does not own.";
    }
    "The worker" {
        WorkerTurns = Counter "overlay_worker_turns" "" []
            "Iterations of the workers' loop.";
        WorkerSleeps = Counter "overlay_worker_sleeps" "" []
            "Loop iterations that ended in waiting for work."
            manual: "Iterations that ended in a wait.";
        WorkerLockWait = Counter "overlay_worker_lock_wait" "seconds" []
            "Time that threads of the packet path waited for one another at a peer's lock, or to stay within its \
             replay window."
            manual: "Time that workers waited for each other.";
        WorkerMessages = Counter "overlay_worker_messages" "" ["source"]
            "Messages taken in by system calls, each up to 64 packets, from the underlay or the device; by turns \
             that did not sleep, the batch."
            manual: "Messages of up to 64 packets from the `underlay` or `device`.";
    }
}
