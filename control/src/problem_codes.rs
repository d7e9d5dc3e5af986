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
    Alone "ALONE" Host
        "No: no member answers this host."
        "`overlayctl cert list` on an issuer: where this host is revoked or missing, `overlayctl leave` here, then `join` with a new token. Else `overlayctl doctor`.";
    ArpIgnore "ARP_IGNORE" Host
        "Not from containers here over IPv4."
        "Run the `sysctl` command shown.";
    BridgeUnfiltered "BRIDGE_UNFILTERED" Host
        "Yes, without a filter between containers of that network on this host."
        "Nothing, where that is wanted.";
    CertificateExpired "CERTIFICATE_EXPIRED" Host
        "Yes. The host can announce nothing new."
        "Bring an issuer up, or `overlayctl ca import` on a member; then `overlayctl cert renew`.";
    CertificateHidden "CERTIFICATE_HIDDEN" Host
        "Only to the prefixes in that member's `allow`."
        "Remove its `[[member]]` entry, and [grant networks](operations.md#a-network-behind-a-host) instead.";
    ClaimRefused "CLAIM_REFUSED" Host
        "Yes. The prefix stays with its owner."
        "`overlayctl route why PREFIX`; stop announcing it, or allow it.";
    Clock "CLOCK" Host
        "Yes. An issuer admits no host."
        "`timedatectl set-ntp true`. Where the time is right and all certificates have ended, as after a month switched off: `overlayctl cert renew` on an issuer, and the others follow.";
    Dns "DNS" Host
        "Yes. Names are not answered here."
        "As shown; usually restart the daemon.";
    DnsForward "DNS_FORWARD" Host
        "Yes. Containers cannot resolve outside names."
        "Give the host a name server, or set `dns.forward`.";
    Firewall "FIREWALL" Host
        "Partly: another firewall drops the packets that the message names."
        "Run the command shown, as root ([host-plumbing.md](host-plumbing.md#other-firewalls)).";
    FlowsNotSaved "FLOWS_NOT_SAVED" Host
        "Yes. A restart forgets the connections."
        "Make room on the disk.";
    ForwardDropped "FORWARD_DROPPED" Host
        "Not between containers and the overlay: another firewall drops them."
        "Run the commands shown, as root ([host-plumbing.md](host-plumbing.md#other-firewalls)).";
    HostNetwork "HOST_NETWORK" Host
        "Between containers. If the pool overlaps a network of the host, the host may be unreachable there. If a peer's prefix does, the host [keeps its own route](host-plumbing.md#the-hosts-own-networks)."
        "Renumber one of the two, unless they are the same network; for services set `services.cidr`.";
    HttpListen "HTTP_LISTEN" Host
        "Yes. Services are not told by HTTP."
        "Free the address, or change `services.http`, and restart the daemon. Where it is left to a Consul agent that does not use it, write the same address as `services.http`.";
    InputDropped "INPUT_DROPPED" Host
        "Not with a member that is silent: this host's firewall has no rule for the UDP port."
        "Run the command shown.";
    InstanceRefused "INSTANCE_REFUSED" Host
        "Yes, but not to these instances by the service's name."
        "Run them on a host that may have them.";
    InstanceUnreachable "INSTANCE_UNREACHABLE" Host
        "Yes, but not to this instance: its program listens on loopback only, or its address is no longer in the host's prefixes."
        "Have the program listen on all addresses, or register the instance again.";
    InstanceWithoutContainer "INSTANCE_WITHOUT_CONTAINER" Host
        "Yes, but not to this instance: its container is gone."
        "Start the container again, or remove the instance.";
    Ipv6Off "IPV6_OFF" Host
        "IPv4 only: IPv6 is switched off, and the daemon may not switch it on."
        "Run the `sysctl` command shown.";
    IssuerRestored "ISSUER_RESTORED" Host
        "Yes. Earlier tokens of this issuer no longer work."
        "`overlayctl invite`";
    IssuerRetired "ISSUER_RETIRED" Host
        "Yes. This issuer can neither admit nor revoke hosts."
        "`overlayctl ca import` an export of the new key.";
    IssuerTwice "ISSUER_TWICE" Host
        "Yes. Two issuers share one part of the pool."
        "`overlayctl node forget` the one that is gone, or invite on only one of them.";
    KubernetesApi "KUBERNETES_API" Host
        "Yes, by the Services and endpoints that were last known."
        "The problem says whether the API server is unreachable or refuses the node. It ends by itself once the API server answers ([kubernetes-troubleshooting.md](kubernetes-troubleshooting.md)).";
    KubernetesHealthPort "KUBERNETES_HEALTH_PORT" Host
        "Yes, but load balancers that ask this port get no answer from the overlay, and may avoid the node."
        "Stop the program that has the port; `ss -ltnp` on the node names it. The agent keeps trying.";
    KubernetesJoin "KUBERNETES_JOIN" Host
        "No: the node is not admitted to the overlay, or only as an earlier Node."
        "The problem says why. `kubectl -n overlay-system logs deployment/overlay-issuer` has the issuer's side.";
    KubernetesLabels "KUBERNETES_LABELS" Host
        "No, not those of the pods that are named, wherever a network policy may apply."
        "The problem says whether the agent has not sent the pods' labels, or they are too many or too large.";
    KubernetesMigration "KUBERNETES_MIGRATION" Host
        "Yes, but unencrypted to and from the nodes that are still on flannel."
        "Finish the move as [kubernetes-from-flannel.md](kubernetes-from-flannel.md) shows.";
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
        "Those of pods do. Those of the node and from outside follow kube-proxy's rules, which may be out of date."
        "Run kube-proxy in iptables or nftables mode, or stop it and run `kube-proxy --cleanup` on the node.";
    KubernetesRange "KUBERNETES_RANGE" Host
        "Yes, but the overlay's own services have no address in that family."
        "Set `services.cidr` to a range that Kubernetes does not use, the same on all hosts.";
    KubernetesRule "KUBERNETES_RULE" Host
        "Yes, also those that a network policy forbids."
        "Remove or narrow the rule that is named. [Rules](policy.md) are asked before network policies.";
    KubernetesSilent "KUBERNETES_SILENT" Host
        "Yes, by the Services, endpoints and network policies that were last known. New pods cannot start."
        "`kubectl -n overlay-system logs POD -c agent` says why `overlay-kubernetes` does not run on this node.";
    MetricsListen "METRICS_LISTEN" Host
        "Yes. There is no page of metrics."
        "Free the address, or change `metrics.listen`, and restart the daemon.";
    MtuIpv6 "MTU_IPV6" Host
        "IPv4 only."
        "Set `overlay.mtu` to 1,280 or more, or leave it out.";
    NetworkConflict "NETWORK_CONFLICT" Host
        "Yes."
        "`overlayctl network show NAME`; make the network alike on all hosts.";
    NextStart "NEXT_START" Host
        "Yes, until the next restart: the configuration file or a key would stop it."
        "Correct the file, and run `overlayctl config reload`.";
    NoBackup "NO_BACKUP" Host
        "Yes, and `status --check` ends with 0."
        "`overlayctl ca export FILE`";
    NoOffload "NO_OFFLOAD" Host
        "Yes, several times slower."
        "Use a newer kernel.";
    Plumbing "PLUMBING" Host
        "Perhaps not: a route, rule or link is missing."
        "See the message; `overlayctl doctor` checks the rest.";
    PolicyNotEverywhere "POLICY_NOT_EVERYWHERE" Host
        "Yes. Some hosts keep the rules of before."
        "`overlayctl policy status` names them.";
    PolicyRefused "POLICY_REFUSED" Host
        "Yes, by the rules of before."
        "Update this host, or publish rules that all hosts know.";
    PolicyRule "POLICY_RULE" Host
        "Yes. A rule does not do what it seems to."
        "Correct the rule.";
    Revoked "REVOKED" Host
        "No: members are silent to this host."
        "`overlayctl leave`, then `join` with a new token.";
    RouteNotGranted "ROUTE_NOT_GRANTED" Host
        "Yes, but not from other hosts to that network."
        "Run the `overlayctl route grant` command shown, or withdraw the route.";
    RuleConflict "RULE_CONFLICT" Host
        "No, or not to some destinations: another program's routing rule takes the packets."
        "Change the setting shown ([host-plumbing.md](host-plumbing.md#rules-in-order)).";
    SavedRuleset "SAVED_RULESET" Host
        "Yes. The saved nftables ruleset will not load at the next boot."
        "Run the command shown.";
    ServiceRefused "SERVICE_REFUSED" Host
        "Yes. What the file says of these services does not count."
        "Define them on a host with the right `policy`.";
    StateDamaged "STATE_DAMAGED" Host
        "Yes. One copy was bad, and is written anew."
        "Look at the disk.";
    StateNotSaved "STATE_NOT_SAVED" Host
        "Yes. No host can be admitted."
        "Make room on the disk.";
    Sysctl "SYSCTL" Host
        "Not between containers and the overlay, where forwarding is off."
        "Run the `sysctl` command shown.";
    UapiExposed "UAPI_EXPOSED" Host
        "Yes. Users who may only look can read the keys that `wg` sets."
        "Run the command shown, as root.";
    UapiSocket "UAPI_SOCKET" Host
        "Yes. The `wg` tools do not work."
        "See who uses the socket, then restart the daemon.";
    UdpJoined "UDP_JOINED" Host
        "Yes, except for bursts of UDP in GRE or IPIP."
        "Run the `ethtool` command shown ([offloads.md](offloads.md#interfaces-that-join-udp-inside-gre-and-ipip)).";
    DataDown "DATA_DOWN" Peer
        "No, though gossip does."
        "`overlayctl doctor --peer NAME` on both hosts.";
    Ipv6Fragmented "IPV6_FRAGMENTED" Peer
        "Yes. Large IPv6 packets travel in two fragments."
        "Raise the MTU of the underlay. Where the message says that they may be lost, add the route shown ([mtu.md](mtu.md)).";
    MemberDown "MEMBER_DOWN" Peer
        "No."
        "`overlayctl doctor --peer NAME`. A host that is gone for good: [operations.md](operations.md#removing-a-host).";
    MemberUnheard "MEMBER_UNHEARD" Peer
        "No, not since the daemon started."
        "See that the daemon runs there and that UDP 51821 is open. If its address changed: `overlayctl peer set NAME endpoint=ADDRESS`.";
    NoDirectPath "NO_DIRECT_PATH" Peer
        "No, though other members reach it."
        "As shown: often a port forwarding.";
    PeerMtuIpv6 "PEER_MTU_IPV6" Peer
        "IPv4 only."
        "Set `overlay.mtu` there to 1,280 or more.";
    PlainRefused "PLAIN_REFUSED" Peer
        "Yes, by WireGuard instead of GRE or IPIP."
        "Set `encapsulation` and `trusted_underlay` on both hosts. Where it says that the member is reached outside `trusted_underlay`, add that network, or give the member an address inside it.";
    PresharedKey "PRESHARED_KEY" Peer
        "No, unless its tunnel has the key from before."
        "Put the key where `preshared_key_file` says, with mode 0600 and owned by the daemon's user, and run `overlayctl config reload`.";
    UnauthenticatedUnderlay "UNAUTHENTICATED_UNDERLAY" Peer
        "Yes, by GRE or IPIP, for all on the underlay to read."
        "Nothing, where that is wanted.";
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
