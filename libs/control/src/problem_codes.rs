//! Every code of a problem that `status` shows. The tables of problems in `docs/reference/errors.md` are generated from this file.
//!
//! On the control socket a code is a string, so that a program can show one that only a newer daemon knows.

/// Where `status` shows a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProblemScope {
    /// With the host's own problems.
    Host,
    /// With one peer.
    Peer,
    /// As a fault that the daemon works around.
    Fallback,
}

/// The effect of a problem on a new container's traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TrafficImpact {
    /// Names, services and other hosts still answer.
    Flows,
    /// Some of them may not answer, even if existing connections go on.
    MayStop,
}

macro_rules! problem_codes {
    ($($variant:ident $name:literal $scope:ident $traffic:ident $effect:literal $advice:literal;)+) => {
        /// One kind of problem.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum ProblemCode {
            $(#[doc = concat!("`", $name, "`.")] $variant,)+
        }

        impl ProblemCode {
            /// Every code, in the order of the manual.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            /// The name shown in `problem[NAME]`.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            /// Where it is shown.
            #[must_use]
            pub fn scope(self) -> ProblemScope {
                match self { $(Self::$variant => ProblemScope::$scope,)+ }
            }

            fn traffic(self) -> TrafficImpact {
                match self { $(Self::$variant => TrafficImpact::$traffic,)+ }
            }

            /// Whether packets flow, in the manual's words.
            #[must_use]
            pub fn effect(self) -> &'static str {
                match self { $(Self::$variant => $effect,)+ }
            }

            /// What to do, in the manual's words.
            #[must_use]
            pub fn advice(self) -> &'static str {
                match self { $(Self::$variant => $advice,)+ }
            }
        }
    };
}

problem_codes! {
    AddressInUse "ADDRESS_IN_USE" Host MayStop
        "Not through this edge address: another machine answers for it."
        "Choose another address, or take it off that machine.";
    AddressInvalid "ADDRESS_INVALID" Host MayStop
        "Not through this edge address: the overlay already uses it."
        "Choose a free address in the hosts' network.";
    AddressSplit "ADDRESS_SPLIT" Host MayStop
        "Perhaps not through this edge address: two hosts announce it."
        "Check their switch ports and VLANs. Set the isolated interface down.";
    AddressUnannounced "ADDRESS_UNANNOUNCED" Host MayStop
        "Not through this edge address: no reachable host can announce it."
        "Run `overlayctl edge list` on the hosts that should.";
    Alone "ALONE" Host MayStop
        "No, because no member answers."
        "If `overlayctl cert list` on an issuer shows this host as revoked or missing, join again. Otherwise run \
         `overlayctl doctor`.";
    ArpIgnore "ARP_IGNORE" Host MayStop
        "Not IPv4 from local containers."
        "Run the command shown.";
    AuthorityRival "AUTHORITY_RIVAL" Host Flows
        "Yes, but the authority's key has two successors, and both are trusted."
        "[Finish one rotation](membership.md#rotating-with-several-issuers). If you did not begin both, \
         [recover the authority](../guide/operations.md#recover-from-a-stolen-authority-key).";
    BridgeUnfiltered "BRIDGE_UNFILTERED" Host Flows
        "Yes, but unfiltered within that bridge."
        "Nothing, if intended.";
    CertificateExpired "CERTIFICATE_EXPIRED" Host MayStop
        "Yes, but the host cannot announce anything new."
        "Start or [replace](../guide/operations.md#recover-from-a-lost-issuer) an issuer, then run `overlayctl cert renew`.";
    CertificateExpiring "CERTIFICATE_EXPIRING" Host Flows
        "Yes, but no issuer has renewed this host's certificate in time."
        "Start or [replace](../guide/operations.md#recover-from-a-lost-issuer) an issuer before the date shown.";
    CertificateHidden "CERTIFICATE_HIDDEN" Host MayStop
        "Only to that member's `allow` prefixes."
        "Replace its `[[member]]` entry with [grants](../guide/other-networks.md#connect-an-office-lan).";
    CheckDenied "CHECK_DENIED" Host Flows
        "Yes, but not to instances whose health checks the policy refuses."
        "Add the rule shown.";
    ClaimRefused "CLAIM_REFUSED" Host Flows
        "Yes, to the prefix's owner."
        "Run `overlayctl route why PREFIX`, then allow or withdraw the claim.";
    Clock "CLOCK" Host Flows
        "Yes, but an issuer cannot admit hosts."
        "Set the clock, or [renew the certificates](../guide/operations.md#other-failures).";
    DefinitionLocal "DEFINITION_LOCAL" Host Flows
        "Yes, but this host follows a definition that the others do not have."
        "Run `overlayctl changes lost` here.";
    DefinitionLost "DEFINITION_LOST" Host Flows
        "Yes, but a change was overwritten by one that did not know of it."
        "Run `overlayctl changes lost`, then restore or accept it.";
    DefinitionsBehind "DEFINITIONS_BEHIND" Host MayStop
        "Yes, by the definitions that this host had before."
        "Run `overlayctl doctor`, and check the certificates with `overlayctl cert list`.";
    DeviceUnusable "DEVICE_UNUSABLE" Host Flows
        "Yes, but a device cannot connect: its address or key is taken, its host has gone, or its definition is unreadable."
        "See the message. Usually, remove the device and add it again.";
    DiskSlow "DISK_SLOW" Host Flows
        "Yes, but containers and changes wait. It is a warning, unless a write has now been under way for 4 s."
        "Check the disk's load and health.";
    Dns "DNS" Host MayStop
        "Yes, but DNS is down here."
        "See the message, or restart the daemon.";
    DnsForward "DNS_FORWARD" Host Flows
        "Yes, but outside names do not resolve."
        "Give the host a name server, or set `dns.forward`.";
    DockerDetached "DOCKER_DETACHED" Host Flows
        "Yes, but not for the named containers, whose links are gone."
        "Restart them.";
    DockerDns "DOCKER_DNS" Host Flows
        "Yes, but Docker's containers do not resolve some names."
        "Run the command shown.";
    DockerDown "DOCKER_DOWN" Host Flows
        "Yes, but Docker has overlay networks, and dockerd does not run."
        "Start Docker.";
    DockerNetworkStale "DOCKER_NETWORK_STALE" Host Flows
        "Yes, but the named Docker networks have the addresses of an earlier membership."
        "Remove them and create them again.";
    DockerRestart "DOCKER_RESTART" Host Flows
        "Yes, but dockerd has not read its new DNS settings."
        "Restart Docker.";
    EphemeralKept "EPHEMERAL_KEPT" Host Flows
        "Yes, but silent [short-lived hosts](membership.md#short-lived-hosts) keep their subnets."
        "Repair the network, or remove them by hand.";
    Firewall "FIREWALL" Host MayStop
        "Partly: another [firewall](../guide/firewalls.md) drops some."
        "Run the command shown.";
    FlowsNotSaved "FLOWS_NOT_SAVED" Host Flows
        "Yes, but a restart would forget connections."
        "Free some disk space.";
    ForwardDropped "FORWARD_DROPPED" Host MayStop
        "Not for containers: another [firewall](../guide/firewalls.md#allow-forwarding) drops them."
        "Run the commands shown.";
    GrantPending "GRANT_PENDING" Host Flows
        "Yes, but a member's certificate does not follow the last change of a route grant."
        "Start the issuers, or repeat `overlayctl route grant` or `route revoke` on one.";
    HostNetwork "HOST_NETWORK" Host MayStop
        "Between containers, but one of [the host's networks](../internals/host-plumbing.md#the-hosts-own-networks) \
         overlaps the overlay."
        "Renumber that network. For services, change `services.cidr`.";
    HttpListen "HTTP_LISTEN" Host Flows
        "Yes, but the HTTP API is down."
        "Free the address or set `services.http`, then restart. If the address was left to a Consul that does not use \
         it, set it explicitly.";
    InputDropped "INPUT_DROPPED" Host MayStop
        "Not with the silent member: this host's UDP port is closed."
        "Run the command shown.";
    InstanceRefused "INSTANCE_REFUSED" Host MayStop
        "Not to these instances through the service."
        "Use a host that [may register them](services.md#permissions).";
    InstanceUnreachable "INSTANCE_UNREACHABLE" Host MayStop
        "Not to this instance, which is on loopback or outside the host's prefixes."
        "Have it listen on all addresses, or register it again.";
    InstanceWithoutContainer "INSTANCE_WITHOUT_CONTAINER" Host MayStop
        "Not to this instance."
        "Start its container, or remove the instance.";
    Ipv6Off "IPV6_OFF" Host MayStop
        "IPv4 only."
        "Run the command shown.";
    IssuerRestored "ISSUER_RESTORED" Host Flows
        "Yes, but earlier tokens no longer work."
        "Run `overlayctl invite`.";
    IssuerRetired "ISSUER_RETIRED" Host Flows
        "Yes, but this issuer cannot admit or revoke hosts."
        "Run `overlayctl ca import` with the new key.";
    IssuerTwice "ISSUER_TWICE" Host Flows
        "Yes, but two issuers share one part of the pool."
        "Run `overlayctl node rm` for the lost one, or invite on only one.";
    KubernetesApi "KUBERNETES_API" Host MayStop
        "Yes, with the last known Services."
        "[Check the API server](../guide/kubernetes-troubleshooting.md).";
    KubernetesHealthPort "KUBERNETES_HEALTH_PORT" Host Flows
        "Yes, but load balancers may avoid the node."
        "Stop the program that uses the port.";
    KubernetesJoin "KUBERNETES_JOIN" Host MayStop
        "No, the node is not admitted."
        "See [Kubernetes troubleshooting](../guide/kubernetes-troubleshooting.md#a-node-does-not-become-ready).";
    KubernetesLabels "KUBERNETES_LABELS" Host MayStop
        "Not for the named pods, where a policy might apply."
        "See the message.";
    KubernetesMigration "KUBERNETES_MIGRATION" Host Flows
        "Yes, but unencrypted with flannel's nodes."
        "Finish the [migration](../guide/kubernetes-move.md#from-flannel).";
    KubernetesObject "KUBERNETES_OBJECT" Host MayStop
        "Not to the named Service or endpoint."
        "Correct or delete it.";
    KubernetesPlugin "KUBERNETES_PLUGIN" Host MayStop
        "Yes, but new pods fail or get another plugin's network."
        "Make `/etc/cni/net.d` writable, or remove the other plugin.";
    KubernetesPolicy "KUBERNETES_POLICY" Host MayStop
        "Yes, but the named policy allows less than it says."
        "Correct it. Until then, a faulty allow rule matches nothing, and any other denies everything.";
    KubernetesProxy "KUBERNETES_PROXY" Host MayStop
        "For pods. Other traffic follows kube-proxy's possibly stale rules."
        "[Remove them](../guide/kubernetes.md#keep-or-remove-kube-proxy), or use iptables or nftables mode.";
    KubernetesRange "KUBERNETES_RANGE" Host Flows
        "Yes, but the overlay's services have no address in that family."
        "Move `services.cidr` out of Kubernetes' ranges, on all hosts.";
    KubernetesRule "KUBERNETES_RULE" Host Flows
        "Yes, including some that a network policy forbids."
        "Remove or narrow the named rule.";
    KubernetesSettings "KUBERNETES_SETTINGS" Host Flows
        "Yes, with the last settings that worked."
        "Correct the named setting, and roll out again.";
    KubernetesSilent "KUBERNETES_SILENT" Host MayStop
        "Yes, but new pods cannot start."
        "Read the agent's log.";
    LabelsIgnored "LABELS_IGNORED" Host Flows
        "Yes, but Docker containers with `overlay.*` labels are outside the overlay."
        "[Move their project](../guide/compose.md#migrate-your-own-project), or remove the labels.";
    LabelsLeftOut "LABELS_LEFT_OUT" Host Flows
        "Yes, but some labels of the named containers are [weak](containers.md#weak-labels)."
        "Create them again with fewer labels.";
    LabelsUnknown "LABELS_UNKNOWN" Host MayStop
        "Not where a rule needs the labels of the named containers."
        "Create them again.";
    MemberExpired "MEMBER_EXPIRED" Host MayStop
        "Not with that member: `overlay.cut_off_expired` is set, and its certificate has expired."
        "Check this host's clock. Start an issuer, or remove the member with `overlayctl node rm`.";
    MemberTooOld "MEMBER_TOO_OLD" Peer MayStop
        "Not to or from that member, whose release is before 0.6.0."
        "There, stop overlayd, install this release, and reboot.";
    MeshDown "MESH_DOWN" Host MayStop
        "Not from this host to services in the mesh, nor to its instances under rules about requests."
        "Read `journalctl -u overlay-mesh`, or in Kubernetes the log of the node's pod of `overlay-mesh`.";
    MeshGuardBypassed "MESH_GUARD_BYPASSED" Host Flows
        "Yes, also from clients that a service's login or `sources` should keep out, if they call an instance directly."
        "Remove those keys, and guard the service with [`http` rules](mesh.md#l7-rules).";
    MeshUnserved "MESH_UNSERVED" Host MayStop
        "Not to the named service or instance."
        "Follow the problem's next step.";
    MetricsListen "METRICS_LISTEN" Host Flows
        "Yes, but metrics are not served."
        "Free the address or change `metrics.listen`, then restart.";
    MtuIpv6 "MTU_IPV6" Host MayStop
        "IPv4 only."
        "Set `overlay.mtu` to 1,280 or more.";
    NameNotGranted "NAME_NOT_GRANTED" Host Flows
        "Yes, but a host lacks the permissions that definitions or rules give to the name that it chose."
        "If it is the machine that you mean, run `overlayctl node grant NAME` on an issuer.";
    NetworkConflict "NETWORK_CONFLICT" Host Flows
        "Yes."
        "Define the network identically on all hosts.";
    NextStart "NEXT_START" Host Flows
        "Yes, but the next start would fail."
        "Correct the named file, and reload.";
    NoBackup "NO_BACKUP" Host Flows
        "Yes. `status` prints it as a warning, and `status --check` exits with 0."
        "Run `overlayctl ca export FILE`.";
    NoOffload "NO_OFFLOAD" Host Flows
        "Yes, several times slower."
        "Use a newer kernel.";
    OnTrial "ON_TRIAL" Host Flows
        "Yes. A change is rolled back unless somebody confirms it. It is listed under `warnings`, and `status --check` exits with 0."
        "Run `overlayctl changes confirm` or `overlayctl changes rollback`.";
    OneAdministrator "ONE_ADMINISTRATOR" Host Flows
        "Yes. It is listed under `warnings`, and `status --check` exits with 0."
        "Run `overlayctl node promote NAME` on the issuer.";
    PluginMissing "PLUGIN_MISSING" Host Flows
        "Yes, but an engine has overlay networks and no plugin, so no container starts in them."
        "Run the command shown.";
    Plumbing "PLUMBING" Host MayStop
        "Perhaps not: a route, rule or link is missing."
        "Run `overlayctl doctor`.";
    PolicyNotEverywhere "POLICY_NOT_EVERYWHERE" Host Flows
        "Yes, but some hosts use the previous rules."
        "Run `overlayctl policy status`.";
    PolicyRefused "POLICY_REFUSED" Host Flows
        "Yes, under the previous rules."
        "Upgrade this host, or publish rules that it understands.";
    PolicyRule "POLICY_RULE" Host Flows
        "Yes, but a rule does not do what it says. If it refuses something, that may be open."
        "Correct it.";
    ProxyBlocked "PROXY_BLOCKED" Host Flows
        "Yes, but a [firewall](../guide/firewalls.md) keeps visitors from this host's proxy."
        "Run the command shown.";
    ProxyDown "PROXY_DOWN" Host Flows
        "Yes, but this host serves no sites."
        "Run the command shown, or read `journalctl -u 'overlay-proxy*'`. Another program may have port 80 or 443.";
    ProxyFault "PROXY_FAULT" Host Flows
        "Yes, but the proxy cannot do the named part of its work."
        "Follow the problem's next step.";
    ProxyOverloaded "PROXY_OVERLOADED" Host Flows
        "Yes, but the proxy's idle connections and heaviest users are shed."
        "Raise the named limit, or keep the named clients out.";
    RecordingIncomplete "RECORDING_INCOMPLETE" Host Flows
        "Yes, but a policy that is suggested from the recording may lack rules."
        "Record a shorter time, or fix the named cause. `overlayctl policy record --delete` removes the recording.";
    RecordsFull "RECORDS_FULL" Host MayStop
        "Not to the containers or instances that other hosts do not learn of."
        "Stay within [the limits](limits.md#what-one-host-publishes).";
    RecordsMissing "RECORDS_MISSING" Host MayStop
        "Not to some containers or instances of the named hosts."
        "Run the command shown.";
    RecoveryKeyRival "RECOVERY_KEY_RIVAL" Host Flows
        "Yes, but an issuer announces a recovery key other than the one this host has pinned."
        "[Pin the right one](membership.md#the-recovery-key) with `overlayctl ca pin`.";
    RelayListen "RELAY_LISTEN" Host Flows
        "Yes, but hosts without UDP cannot connect here."
        "Free the port or [allow it](../guide/relays.md#networks-without-udp), then restart.";
    Revoked "REVOKED" Host MayStop
        "No."
        "Run `overlayctl leave`, and join again.";
    RouteNotGranted "ROUTE_NOT_GRANTED" Host MayStop
        "Not from other hosts to that network."
        "Run the command shown, or withdraw the route.";
    RuleConflict "RULE_CONFLICT" Host MayStop
        "Not if another program's [routing rule](../guide/firewalls.md#resolve-routing-conflicts) captures them."
        "Change the setting shown.";
    SavedRuleset "SAVED_RULESET" Host Flows
        "Yes, but the saved nftables ruleset will not load."
        "Run the command shown.";
    ServiceRefused "SERVICE_REFUSED" Host Flows
        "Yes, but this host's definitions are ignored."
        "Use a host that [may define services](services.md#permissions).";
    ServiceTooLarge "SERVICE_TOO_LARGE" Host Flows
        "Yes, but not to every instance."
        "Split the service.";
    ServicesLeftOut "SERVICES_LEFT_OUT" Host Flows
        "Yes, but not through the services and sites that the named containers could not register."
        "Correct their labels.";
    SiteCertificate "SITE_CERTIFICATE" Host Flows
        "Yes, but the site's certificate is missing, bad or about to expire."
        "Correct the file, or whatever made the CA reject the order.";
    SiteClaimRefused "SITE_CLAIM_REFUSED" Host Flows
        "Yes, but a container does not get the name that its label claims."
        "Delegate the name with `overlayctl site allow`, or change the label.";
    SiteClosed "SITE_CLOSED" Host Flows
        "Yes, but a site or one of its paths refuses all requests, because its guards cannot be applied."
        "Define the missing set with `overlayctl site settings add`, or correct what the message names.";
    SiteUnguarded "SITE_UNGUARDED" Host Flows
        "Yes, but this host cannot keep or pass on more [guards of stopped containers](sites.md#guard-persistence)."
        "Drop those that are no longer needed with `overlayctl site forget`.";
    SiteInstanceIgnored "SITE_INSTANCE_IGNORED" Host Flows
        "Yes, but some instances get no requests, because the site does not name their hosts."
        "If they are yours, add their hosts with `overlayctl site set NAME --hosts`.";
    SiteInvalid "SITE_INVALID" Host Flows
        "Yes, but a site that a later release has written refuses requests here. Otherwise the previous version stays."
        "Upgrade this host, or define it again.";
    SiteUnserved "SITE_UNSERVED" Host Flows
        "Yes, but requests for the site get an error."
        "Run `overlayctl trace` with the site's URL.";
    SiteWaiting "SITE_WAITING" Host Flows
        "Yes, but a claimed name is not served, because none of its instances has been healthy yet."
        "Correct the port, the address that the server listens on, or its health check.";
    SourcesUnsure "SOURCES_UNSURE" Host Flows
        "Yes. `status` prints it as a warning, and `status --check` exits with 0. Containers can get around a site's \
         `sources` and `deny_sources`."
        "List only load balancers in the proxy's `trusted`, and let it listen on all addresses at its `ports`.";
    StartRefused "START_REFUSED" Host Flows
        "Yes, but Docker has given up on starting the named containers."
        "Start or remove them.";
    StateDamaged "STATE_DAMAGED" Host Flows
        "Yes. A damaged copy is being rewritten."
        "Check the disk.";
    StateNotSaved "STATE_NOT_SAVED" Host Flows
        "Yes, but no host can be admitted."
        "Free some disk space.";
    Sysctl "SYSCTL" Host MayStop
        "Not for containers, if forwarding is off."
        "Run the command shown.";
    TokenEnding "TOKEN_ENDING" Host Flows
        "Yes, but a [token in use](membership.md#token-expiry) soon admits no more hosts. It is listed under `warnings`, and `status --check` exits with 0."
        "Give the hosts a new token, and withdraw this one.";
    UapiExposed "UAPI_EXPOSED" Host Flows
        "Yes, but read-only users could obtain the keys that `wg` sets."
        "Run the command shown.";
    UapiSocket "UAPI_SOCKET" Host Flows
        "Yes, but the `wg` tools do not work."
        "Free the socket or make its directory writable, then restart.";
    UdpJoined "UDP_JOINED" Host Flows
        "Yes, except for bursts of UDP in GRE or IPIP."
        "Run the command shown.";
    UnfilteredLink "UNFILTERED_LINK" Host Flows
        "Yes, also those that the policy forbids, because the named containers have another route out."
        "Take them out of their other networks, such as Docker's bridge.";
    DataDown "DATA_DOWN" Peer MayStop
        "No, although gossip gets through."
        "Run `overlayctl doctor --peer NAME` on both hosts.";
    Ipv6Fragmented "IPV6_FRAGMENTED" Peer Flows
        "Yes, but large IPv6 packets are fragmented."
        "Raise the underlay's MTU, or add the route shown.";
    MemberDown "MEMBER_DOWN" Peer MayStop
        "No."
        "Run `overlayctl doctor --peer NAME`, or [remove the host](../guide/operations.md#remove-a-host).";
    MemberUnheard "MEMBER_UNHEARD" Peer MayStop
        "Not since the daemon started."
        "Check its daemon and UDP port, or [give its new \
         address](../guide/operations.md#when-every-hosts-address-changes).";
    NoDirectPath "NO_DIRECT_PATH" Peer MayStop
        "No, although other members reach it."
        "Allow a [relay](../guide/relays.md), upgrade the host that it names, or forward a port.";
    PeerMtuIpv6 "PEER_MTU_IPV6" Peer MayStop
        "IPv4 only."
        "Set `overlay.mtu` there to 1,280 or more.";
    PlainRefused "PLAIN_REFUSED" Peer Flows
        "Yes, but over WireGuard."
        "Set `encapsulation` on both hosts, and a `trusted_underlay` that covers both addresses.";
    PresharedKey "PRESHARED_KEY" Peer MayStop
        "Only if the tunnel still has the previous key."
        "Check the key file's [mode and owner](configuration.md#syntax), then reload.";
    UnauthenticatedUnderlay "UNAUTHENTICATED_UNDERLAY" Peer Flows
        "Yes, but anyone on the underlay can read them."
        "Nothing, if intended.";
    AddressChanged "ADDRESS_CHANGED" Fallback Flows
        "Yes, except from clients that still call a Docker container's former address."
        "Restart those clients. [The guide](containers.md#address-persistence) says when this happens.";
    AesUnused "AES_UNUSED" Fallback Flows
        "Yes, with WireGuard's own cipher."
        "[Set `cipher` on both hosts](../guide/encryption.md#fallback-to-wireguard), or remove it.";
    CertificatePerName "CERTIFICATE_PER_NAME" Fallback Flows
        "Yes, but each site needs a certificate of its own, and authorities limit those."
        "Let the proxy order [a wildcard](proxy.md#wildcards).";
    ClientCertificate "CLIENT_CERTIFICATE" Fallback Flows
        "Yes, but a site has refused a client's certificate in the last five minutes."
        "Nothing, for an unknown client. Otherwise see [which ones pass](proxy.md#client-and-instance-certificates).";
    SiteKeysReplaced "SITE_KEYS_REPLACED" Fallback Flows
        "Yes, but a proxy has replaced its keys in the last week, because a revoked host had them."
        "If you use inner names, let clients trust the new `overlayctl proxy ca`.";
    DnsUnguarded "DNS_UNGUARDED" Fallback Flows
        "Yes, but while the daemon is stopped a local user could answer containers' DNS queries."
        "Use a kernel with `nft_socket`.";
    DockerSearch "DOCKER_SEARCH" Fallback Flows
        "Yes, but a fixed search list in `daemon.json` lets containers hide LAN names."
        "[Remove the setting](../guide/containers.md#docker-and-dns).";
    EndpointUnresolved "ENDPOINT_UNRESOLVED" Fallback Flows
        "Yes, at the last known addresses. A host whose address changes may not be found again."
        "Check the name in that host's `node.endpoints`, its DNS record, and this host's resolver.";
    FlowLogFailed "FLOW_LOG_FAILED" Fallback Flows
        "Yes, but finished connections are not logged."
        "Check the disk and `services.flow_log`.";
    HostNetworkKept "HOST_NETWORK_KEPT" Fallback Flows
        "Yes, by this host's own route instead of through the peer."
        "Nothing, if both are the same network. Otherwise renumber one.";
    IdentityCloned "IDENTITY_CLONED" Fallback Flows
        "Yes, but a copy of this host is running."
        "Run `overlayctl leave` [on the copy](membership.md#copying-or-moving-a-host).";
    JoiningRefused "JOINING_REFUSED" Fallback Flows
        "Yes, more slowly."
        "Update the kernel.";
    MeshFaultInjected "MESH_FAULT_INJECTED" Fallback Flows
        "Yes, but a service's `fault` delays or fails requests on purpose."
        "Remove the key when the test is over.";
    NamesLeftOut "NAMES_LEFT_OUT" Fallback Flows
        "Yes, but other hosts do not find the named containers by some of their names."
        "Use fewer aliases, of letters, digits, dots and dashes.";
    OverTcp "OVER_TCP" Fallback Flows
        "Yes, more slowly."
        "Nothing, or let the UDP port through.";
    PathMtu "PATH_MTU" Fallback Flows
        "Yes, in smaller packets."
        "Allow ICMP along the path.";
    PortsLeftOut "PORTS_LEFT_OUT" Fallback Flows
        "Yes, but the virtual addresses of the named services lack some ports of their instances."
        "Define the service's ports.";
    RoutesLeftOut "ROUTES_LEFT_OUT" Fallback Flows
        "Yes. It is saved with a container that was attached without all routes."
        "Restart the container.";
    Relayed "RELAYED" Fallback Flows
        "Yes, through another member."
        "Nothing, or [open a direct path](../guide/relays.md#get-a-direct-path).";
    SegmentationOff "SEGMENTATION_OFF" Fallback Flows
        "Yes, more slowly."
        "Update the kernel or the card's driver.";
    ShortcutRefused "SHORTCUT_REFUSED" Fallback Flows
        "Yes, but the daemon carries what containers send, which is slower."
        "See the message from `nft`.";
    SiteFaultInjected "SITE_FAULT_INJECTED" Fallback Flows
        "Yes, but a site's `fault` delays or fails requests on purpose."
        "Remove the key when the test is over.";
    SiteInstanceFailing "SITE_INSTANCE_FAILING" Fallback Flows
        "Yes, but an instance on this host is unhealthy, and the site's other instances take its requests."
        "Correct the port, the address that the server listens on, or its health check.";
    TakeOverFailed "TAKE_OVER_FAILED" Fallback Flows
        "Yes, with the old release and the old settings."
        "Correct what the message names, and [upgrade](../guide/upgrade.md) again.";
    UdpJoiningOff "UDP_JOINING_OFF" Fallback Flows
        "Yes, UDP more slowly."
        "Update the kernel.";
    WorkersLate "WORKERS_LATE" Fallback Flows
        "Yes, with delays. This status lacks the filter's drop counters."
        "Try again. If it persists, check the host's load.";
    FlushUnguarded "FLUSH_UNGUARDED" Fallback Flows
        "Yes, but `nft flush ruleset` would [open the host](requirements.md#a-flushed-ruleset) until the daemon has restored its tables."
        "Use a kernel with `xfrm_user`, `sch_ingress` and `cls_bpf`.";
    PortAddressMissing "PORT_ADDRESS_MISSING" Fallback Flows
        "Yes, but a port is published on an address that the host does not have at the moment."
        "Bring that address up. The port then answers by itself.";
    SiteGuardKept "SITE_GUARD_KEPT" Host Flows
        "Yes, but a name [keeps the guard](sites.md#guard-persistence) of a container that has stopped or lost it. It is listed under `warnings`."
        "Start that container. If the name may do without the guard, run `overlayctl site forget NAME`.";
    SiteHostUnclear "SITE_HOST_UNCLEAR" Host Flows
        "Yes, but some proxies take a URL on `localhost` for [their own host](url-backends.md#a-hosts-loopback). It is listed under `warnings`."
        "Name the server's host with `overlayctl site set NAME --hosts HOST`, and upgrade hosts that run 0.6.0.";
    SitePrivacy "SITE_PRIVACY" Host Flows
        "Yes, but private sites shut out addresses that they name. It is listed under `warnings`."
        "Say who may open each site with [`visitors`](sites.md#visitors).";
    OldAuthority "OLD_AUTHORITY" Host Flows
        "Yes, but some clients would let a proxy's authority vouch for any name."
        "Run `overlayctl proxy replace-ca NAME`, and [install the new root](proxy.md#one-level-authorities) on clients.";
}

impl ProblemCode {
    /// The code of a name, where this release knows it.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }

    /// Whether it can be why a new container gets no answer from a name, a service or another host.
    #[must_use]
    pub fn may_stop_traffic(self) -> bool {
        self.traffic() == TrafficImpact::MayStop
    }

    /// Whether it leaves the host healthy. A status lists such a code under `problems`, where programs look for it.
    #[must_use]
    pub fn is_warning(self) -> bool {
        matches!(self, Self::NoBackup | Self::SourcesUnsure)
    }
}

impl From<ProblemCode> for String {
    fn from(code: ProblemCode) -> Self {
        code.name().to_owned()
    }
}

impl crate::api::Problem {
    /// Whether its code [leaves the host healthy](ProblemCode::is_warning).
    #[must_use]
    pub fn is_warning(&self) -> bool {
        ProblemCode::from_name(&self.code).is_some_and(ProblemCode::is_warning)
    }
}

pub use crate::name_list::first_names;

/// The operation that a [`ProblemCode::Plumbing`] names when `nft` has left the host without our main tables.
pub const INSTALL_TABLES: &str = "install the overlay tables";

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::Code;

    /// One test for all tables of the page, so that no two rewrite it at once.
    #[test]
    fn manual_lists_every_error_and_problem_code() {
        let error = |code: &Code| format!("| `{code}` | {} | {} | {} |", code.exit(), code.meaning(), code.advice());
        let problem = |code: &ProblemCode| format!("| {} | {} | {} |", code.name(), code.effect(), code.advice());
        let problems = |scope| ProblemCode::ALL.iter().filter(|code| code.scope() == scope).map(problem).collect();
        let tables = [
            ("| code | exit |", Code::ALL.iter().map(error).collect()),
            ("| problem | do packets flow? |", problems(ProblemScope::Host)),
            ("| problem | do packets flow to it? |", problems(ProblemScope::Peer)),
            ("| fallback |", problems(ProblemScope::Fallback)),
        ];
        crate::manual::check_tables("errors.md", tables.map(|(marker, rows)| (marker.to_owned(), rows)));
    }

    #[test]
    fn names_are_unique_and_found() {
        for code in ProblemCode::ALL {
            assert_eq!(ProblemCode::from_name(code.name()), Some(*code));
        }
    }

    fn sources(directory: &Path) -> String {
        let paths =
            std::fs::read_dir(directory).expect("it is a directory").map(|entry| entry.expect("it is listed").path());
        paths
            .map(|path| if path.is_dir() { sources(&path) } else { std::fs::read_to_string(path).unwrap_or_default() })
            .collect()
    }

    #[test]
    fn codes_of_the_plumbing_are_in_the_table() {
        let text = sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../plumbing/src"));
        let is_capital = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
        let mut found = Vec::new();
        for call in text.split("problem(").skip(1) {
            let first = call.split(',').next().unwrap_or_default().trim();
            // A literal, or a constant.
            let value =
                text.split_once(&format!("const {first}: &str = ")).and_then(|(_, rest)| rest.split(';').next());
            let name = value.unwrap_or(first).strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
            found.extend(name.filter(|name| name.chars().all(is_capital)));
        }
        assert!(found.contains(&"PLUMBING"), "the codes are no longer found in the source");
        found.retain(|name| ProblemCode::from_name(name).is_none());
        assert_eq!(found, [""; 0]);
    }
}
