//! Every code of a problem that `status` shows. The tables of problems in `docs/reference/errors.md` are generated from this file.
//!
//! On the control socket a code is a string, so that a program can show one that only a newer daemon knows.

/// Where `status` shows a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Among those of the host.
    Host,
    /// With one peer.
    Peer,
    /// As a fault that the daemon works around.
    Fallback,
}

macro_rules! problem_codes {
    ($($variant:ident $name:literal $scope:ident $effect:literal $advice:literal;)+) => {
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
            pub fn scope(self) -> Scope {
                match self { $(Self::$variant => Scope::$scope,)+ }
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
    AddressInUse "ADDRESS_IN_USE" Host
        "Not through this edge address. Another machine answers for it, so no host announces it."
        "Choose another address, or take it off that machine.";
    AddressInvalid "ADDRESS_INVALID" Host
        "Not through this edge address. It belongs to the overlay, to another service or to another rule."
        "Choose a free address in the hosts' own network.";
    AddressSplit "ADDRESS_SPLIT" Host
        "Perhaps not through this edge address. Two hosts announce it, because they do not hear each other in its network."
        "Check their switch ports and VLANs. Meanwhile, set that interface down on the host that is cut off.";
    AddressUnannounced "ADDRESS_UNANNOUNCED" Host
        "Not through this edge address. No reachable host can announce it."
        "Run `overlayctl edge list` on the hosts that should. See [Public addresses](../guide/public-addresses.md).";
    Alone "ALONE" Host
        "No. No member answers this host."
        "Run `overlayctl cert list` on an issuer. If this host is revoked or missing, `leave` and `join` with a new \
         token. Otherwise run `overlayctl doctor`.";
    ArpIgnore "ARP_IGNORE" Host
        "Not IPv4 from local containers."
        "Run the `sysctl` command shown.";
    BridgeUnfiltered "BRIDGE_UNFILTERED" Host
        "Yes, but local containers in that network reach each other unfiltered."
        "Nothing, if that is intended.";
    CertificateExpired "CERTIFICATE_EXPIRED" Host
        "Yes, but the host cannot announce anything new."
        "Start an issuer, or run `overlayctl ca import` on a member. Then run `overlayctl cert renew`.";
    CertificateHidden "CERTIFICATE_HIDDEN" Host
        "Only to the prefixes in that member's `allow`."
        "Remove its `[[member]]` entry, and [grant networks](../guide/operations.md) instead.";
    ClaimRefused "CLAIM_REFUSED" Host
        "Yes. The prefix stays with its owner."
        "Run `overlayctl route why PREFIX`. Then allow the prefix or stop announcing it.";
    Clock "CLOCK" Host
        "Yes, but an issuer cannot admit hosts."
        "Run `timedatectl set-ntp true`. If the time is right and all certificates have expired, as after a long \
         shutdown, run `overlayctl cert renew` on an issuer.";
    Dns "DNS" Host
        "Yes, but this host does not answer DNS queries."
        "Follow the message. A restart of the daemon usually helps.";
    DnsForward "DNS_FORWARD" Host
        "Yes. Containers cannot resolve outside names."
        "Give the host a name server, or set `dns.forward`.";
    EgressIgnored "EGRESS_IGNORED" Host
        "Yes, but containers on hosts of an older release leave with their host's address."
        "Upgrade those hosts.";
    Firewall "FIREWALL" Host
        "Partly. Another firewall drops the packets named in the message."
        "Run the command shown, as root. See [Firewalls](../guide/firewalls.md).";
    FlowsNotSaved "FLOWS_NOT_SAVED" Host
        "Yes, but a restart would forget the connections."
        "Free some disk space.";
    ForwardDropped "FORWARD_DROPPED" Host
        "Not between containers and the overlay. Another firewall drops them."
        "Run the commands shown, as root. See [Firewalls](../guide/firewalls.md#allow-forwarding).";
    HostNetwork "HOST_NETWORK" Host
        "Yes, between containers. The host may be unreachable from a network that overlaps the pool. If a peer's \
         prefix overlaps, the host [keeps its own route](../internals/host-plumbing.md#the-hosts-own-networks)."
        "Renumber one of the two, unless they are the same network. For services, change `services.cidr`.";
    HttpListen "HTTP_LISTEN" Host
        "Yes, but the HTTP API is down."
        "Free the address or change `services.http`, then restart the daemon. If the daemon left the address to a \
         Consul agent that does not use it, set `services.http` to it explicitly.";
    InputDropped "INPUT_DROPPED" Host
        "Not with the silent member. This host's firewall has no rule for the UDP port."
        "Run the command shown.";
    InstanceRefused "INSTANCE_REFUSED" Host
        "Yes, but not to these instances through the service."
        "Run them on a host whose certificate allows that service.";
    InstanceUnreachable "INSTANCE_UNREACHABLE" Host
        "Yes, but not to this instance. It listens only on loopback, or its address is no longer in the host's \
         prefixes."
        "Have the program listen on all addresses, or register the instance again.";
    InstanceWithoutContainer "INSTANCE_WITHOUT_CONTAINER" Host
        "Yes, but not to this instance: its container is gone."
        "Start the container again, or remove the instance.";
    Ipv6Off "IPV6_OFF" Host
        "IPv4 only. IPv6 is disabled, and the daemon may not enable it."
        "Run the `sysctl` command shown.";
    IssuerRestored "ISSUER_RESTORED" Host
        "Yes, but this issuer's earlier tokens no longer work."
        "Create new ones with `overlayctl invite`.";
    IssuerRetired "ISSUER_RETIRED" Host
        "Yes. This issuer can neither admit nor revoke hosts."
        "Import an export of the new key with `overlayctl ca import`.";
    IssuerTwice "ISSUER_TWICE" Host
        "Yes, but two issuers share one part of the pool."
        "Remove the one that is gone with `overlayctl node forget`, or invite on only one of them.";
    KubernetesApi "KUBERNETES_API" Host
        "Yes, using the last known Services and endpoints."
        "Check whether the API server is [unreachable or refuses the node](../guide/kubernetes-troubleshooting.md). \
         The problem clears once it answers.";
    KubernetesHealthPort "KUBERNETES_HEALTH_PORT" Host
        "Yes, but load balancers get no answer on this port and may avoid the node."
        "Stop the program that uses the port; `ss -ltnp` names it. The agent keeps retrying.";
    KubernetesJoin "KUBERNETES_JOIN" Host
        "No. The node has not been admitted, or only as an earlier Node object."
        "Read the message, and `kubectl -n overlay-system logs deployment/overlay-issuer`.";
    KubernetesLabels "KUBERNETES_LABELS" Host
        "Not for the named pods, wherever a network policy might apply."
        "The message says whether their labels are missing, too many or too large.";
    KubernetesMigration "KUBERNETES_MIGRATION" Host
        "Yes, but unencrypted to and from the nodes that are still on flannel."
        "Finish the [migration](../guide/kubernetes-from-flannel.md).";
    KubernetesObject "KUBERNETES_OBJECT" Host
        "Yes, except to the Service or endpoint that is named."
        "Correct or delete the object that is named.";
    KubernetesPlugin "KUBERNETES_PLUGIN" Host
        "Yes, but new pods on this node do not start, or get another plugin's network."
        "Make the node's `/etc/cni/net.d` writable, or remove the other plugin and the file that is named.";
    KubernetesPolicy "KUBERNETES_POLICY" Host
        "Yes, but the policy that is named allows less than it says."
        "Correct the part that is named. Until then, a rule that would allow matches nothing, and any other rule denies everything.";
    KubernetesProxy "KUBERNETES_PROXY" Host
        "Yes, for pods. Traffic from the node and from outside follows kube-proxy's rules, which may be stale."
        "Run kube-proxy in iptables or nftables mode, or stop it and run `kube-proxy --cleanup` on the node.";
    KubernetesRange "KUBERNETES_RANGE" Host
        "Yes, but the overlay's own services have no address in that family."
        "Set `services.cidr` to a range that Kubernetes does not use, the same on all hosts.";
    KubernetesRule "KUBERNETES_RULE" Host
        "Yes, including some that a network policy forbids."
        "Remove or narrow the named rule. [Rules](../guide/policy.md) take precedence over network policies.";
    KubernetesSilent "KUBERNETES_SILENT" Host
        "Yes, using the last known Services and policies. New pods cannot start."
        "Find out why the agent is down with `kubectl -n overlay-system logs POD -c agent`.";
    MetricsListen "METRICS_LISTEN" Host
        "Yes, but metrics are not served."
        "Free the address or change `metrics.listen`, then restart the daemon.";
    MtuIpv6 "MTU_IPV6" Host
        "IPv4 only."
        "Set `overlay.mtu` to 1,280 or more, or leave it out.";
    NetworkConflict "NETWORK_CONFLICT" Host
        "Yes."
        "Run `overlayctl network show NAME`, and define the network identically on all hosts.";
    NextStart "NEXT_START" Host
        "Yes, but the next start would fail because of the configuration file or a key."
        "Correct the file, and run `overlayctl config reload`.";
    NoBackup "NO_BACKUP" Host
        "Yes, and `status --check` exits with 0."
        "Back up the authority with `overlayctl ca export FILE`.";
    NoOffload "NO_OFFLOAD" Host
        "Yes, several times slower."
        "Use a newer kernel.";
    Plumbing "PLUMBING" Host
        "Perhaps not: a route, rule or link is missing."
        "See the message; `overlayctl doctor` checks the rest.";
    PolicyNotEverywhere "POLICY_NOT_EVERYWHERE" Host
        "Yes, but some hosts still use the previous rules."
        "`overlayctl policy status` names them.";
    PolicyRefused "POLICY_REFUSED" Host
        "Yes, under the previous rules."
        "Upgrade this host, or publish rules that all hosts understand.";
    PolicyRule "POLICY_RULE" Host
        "Yes, but a rule does not do what it appears to."
        "Correct the rule.";
    Revoked "REVOKED" Host
        "No. The members ignore this host."
        "Run `overlayctl leave`, then `join` with a new token.";
    RouteNotGranted "ROUTE_NOT_GRANTED" Host
        "Yes, but not from other hosts to that network."
        "Run the `overlayctl route grant` command shown, or withdraw the route.";
    RuleConflict "RULE_CONFLICT" Host
        "No, or only to some destinations. Another program's routing rule captures them."
        "Change the setting shown. See [Firewalls](../guide/firewalls.md#resolve-routing-conflicts).";
    SavedRuleset "SAVED_RULESET" Host
        "Yes. The saved nftables ruleset will not load at the next boot."
        "Run the command shown.";
    ServiceRefused "SERVICE_REFUSED" Host
        "Yes, but this host's definitions of these services are ignored."
        "Define them on a host with the right `policy`.";
    StateDamaged "STATE_DAMAGED" Host
        "Yes. One copy of a state file was damaged and is being rewritten."
        "Check the disk.";
    StateNotSaved "STATE_NOT_SAVED" Host
        "Yes, but no host can be admitted."
        "Free some disk space.";
    Sysctl "SYSCTL" Host
        "Not between containers and the overlay, if forwarding is off."
        "Run the `sysctl` command shown.";
    UapiExposed "UAPI_EXPOSED" Host
        "Yes, but read-only users could obtain the keys that `wg` sets."
        "Run the command shown, as root.";
    UapiSocket "UAPI_SOCKET" Host
        "Yes. The `wg` tools do not work."
        "Find out what is using the socket, then restart the daemon.";
    UdpJoined "UDP_JOINED" Host
        "Yes, except for bursts of UDP in GRE or IPIP."
        "Run the `ethtool` command shown.";
    DataDown "DATA_DOWN" Peer
        "No, although gossip gets through."
        "Run `overlayctl doctor --peer NAME` on both hosts.";
    Ipv6Fragmented "IPV6_FRAGMENTED" Peer
        "Yes. Large IPv6 packets travel in two fragments."
        "Raise the underlay's MTU. If the message warns of loss, add the route shown.";
    MemberDown "MEMBER_DOWN" Peer
        "No."
        "Run `overlayctl doctor --peer NAME`. If the host is gone for good, [remove it](../guide/operations.md).";
    MemberUnheard "MEMBER_UNHEARD" Peer
        "No, not since the daemon started."
        "Check that the daemon runs there and that UDP 51821 is open. If its address changed, run `overlayctl peer set \
         NAME endpoint=ADDRESS`.";
    NoDirectPath "NO_DIRECT_PATH" Peer
        "No, although other members reach it."
        "Follow the message. The fix is often a port forwarding.";
    PeerMtuIpv6 "PEER_MTU_IPV6" Peer
        "IPv4 only."
        "Set `overlay.mtu` there to 1,280 or more.";
    PlainRefused "PLAIN_REFUSED" Peer
        "Yes, over WireGuard instead of GRE or IPIP."
        "Set `encapsulation` and `trusted_underlay` on both hosts. If the member is reached outside \
         `trusted_underlay`, add that network or give the member an address inside it.";
    PresharedKey "PRESHARED_KEY" Peer
        "No, unless the tunnel still has the previous key."
        "Put the key in `preshared_key_file`, with mode 0600 and owned by the daemon's user. Then run `overlayctl \
         config reload`.";
    UnauthenticatedUnderlay "UNAUTHENTICATED_UNDERLAY" Peer
        "Yes, over GRE or IPIP, so anyone on the underlay can read them."
        "Nothing, if that is intended.";
    JoiningRefused "JOINING_REFUSED" Fallback
        "Yes, more slowly."
        "Update the kernel.";
    PathMtu "PATH_MTU" Fallback
        "Yes, in smaller packets."
        "Let ICMP through on the way.";
    SegmentationOff "SEGMENTATION_OFF" Fallback
        "Yes, more slowly."
        "Update the kernel or the card's driver.";
    UdpJoiningOff "UDP_JOINING_OFF" Fallback
        "Yes, UDP more slowly."
        "Update the kernel.";
}

impl ProblemCode {
    /// The code of a name, where this release knows it.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }
}

impl From<ProblemCode> for String {
    fn from(code: ProblemCode) -> Self {
        code.name().to_owned()
    }
}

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
            ("| problem | do packets flow? |", problems(Scope::Host)),
            ("| problem | do packets flow to it? |", problems(Scope::Peer)),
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
