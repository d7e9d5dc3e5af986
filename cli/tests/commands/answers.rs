//! One fixed answer per request.

use overlay_config::{ApplyMode, ConfigChange, EffectiveSetting, OriginLayer, PublicKey, ValueOrigin};
use overlay_control::Timestamp;
use overlay_control::api::{
    AddressState, DefinitionRequest, IpamAddress, IpamFinding, IpamRequest, IpamResponse, IpamUsage, LostVersion,
    NetworkHost, NetworkInfo, NetworkRequest, VersionSummary,
};
use overlay_control::api::{
    ApiError, ControlState, DataState, EndpointInfo, EndpointState, Event, Finding, FindingStatus, FlowInfo,
    FlowTableUsage, HostInfo, OverallHealth, PeerKind, PeerStatus, PingProgress, PingReply, PolicyTestResult,
    PolicyTestVerdict, PolicyView, Problem, RefusedRoute, RefusingMember, Request, Response, RouteAdded, RouteDetail,
    RouteEntry, RuleMatch, Severity, Status, VersionInfo,
};
use overlay_control::api::{
    AuthorityExport, CertificateInfo, Invitation, MembershipRequest, MembershipResponse, NewMembership, SecretText,
    TokenInfo,
};
use overlay_control::api::{CheckInfo, InstanceInfo, ServiceInfo, ServiceRequest, ServiceResponse};
use overlay_control::api::{
    ClusterPolicyStatus, PolicyHost, PolicyHostState, PolicyRequest, PolicyRevision, PolicyStage, PolicyTexts,
    PublishedRevision,
};
use overlay_control::api::{DnsRequest, DnsStatus, NatRequest, PortProtocol, PublishedPort};
use overlay_control::api::{LimitInfo, LimitRate, Trace, TraceOutcome, TraceStep};
use overlay_control::api::{RecoveryHost, RecoveryReport};
use overlay_control::codes::Code;
use overlay_wire::definition::{DefinitionId, DefinitionKind, VersionId};
use overlay_wire::gossip::NetworkMode;
use overlay_wire::{Encapsulation, HostId, Prefix, service};

use crate::support::Answer;

fn prefix(text: &str) -> Prefix {
    text.parse().expect("a prefix")
}

fn network_host(name: &str) -> NetworkHost {
    NetworkHost { host: name.into(), blocks: vec![prefix("10.42.1.224/27")], wants: "bridge internal".into() }
}

fn problem(code: &str) -> Problem {
    Problem {
        code: code.into(),
        what: "no packet came back for 12 s".into(),
        why: "UDP port 51821 is closed on the way".into(),
        next: "overlayctl doctor --peer h3".into(),
    }
}

fn published(host_port: u16, endpoint: Option<&str>) -> PublishedPort {
    PublishedPort {
        owner: "cli".into(),
        host_ip: None,
        host_port,
        protocol: PortProtocol::Tcp,
        target: "10.42.1.4:80".parse().expect("address"),
        endpoint: endpoint.map(str::to_owned),
    }
}

fn peers() -> Vec<PeerStatus> {
    let h2 = PeerStatus {
        silent_ms: None,
        relay: None,
        over_tcp: false,
        no_direct_path: None,
        name: "h2".into(),
        kind: PeerKind::Member,
        id: Some(HostId([2; 16])),
        public_key: Some(PublicKey([2; 32])),
        subnets: vec![prefix("10.42.2.0/24"), prefix("fd42:0:0:2::/64")],
        encapsulation: Encapsulation::Wireguard,
        cipher: Some("chacha20-poly1305".into()),
        source_ports: None,
        lane_sessions: None,
        authenticated: true,
        endpoint: Some("192.0.2.2:51821".into()),
        endpoints: vec!["192.0.2.2:51821".into(), "[2001:db8::2]:51821".into()],
        control: ControlState::Up,
        data: DataState::Up,
        arriving: DataState::Up,
        rtt_us: Some(412),
        loss_percent: Some(0.0),
        handshake_age_ms: Some(42_000),
        tx_bytes: 1_572_864,
        rx_bytes: 1023,
        tx_packets: 1200,
        rx_packets: 7,
        mtu: Some(1420),
        version: Some("0.1.0".into()),
        commit: Some("1a2b3c4d5e".into()),
        problems: vec![],
    };
    let h3 = PeerStatus {
        name: "h3".into(),
        id: Some(HostId([3; 16])),
        public_key: Some(PublicKey([3; 32])),
        subnets: vec![prefix("10.42.3.0/24")],
        endpoint: None,
        control: ControlState::Suspect,
        data: DataState::Down,
        rtt_us: None,
        loss_percent: Some(12.5),
        handshake_age_ms: None,
        version: Some("0.0.9".into()),
        commit: None,
        problems: vec![problem("DATA_DOWN")],
        ..h2.clone()
    };
    let old = PeerStatus {
        name: "old-router".into(),
        kind: PeerKind::Foreign,
        id: None,
        public_key: None,
        subnets: vec![],
        encapsulation: Encapsulation::Ipip,
        cipher: None,
        authenticated: false,
        endpoint: Some("192.0.2.9".into()),
        endpoints: vec![],
        control: ControlState::None,
        data: DataState::Idle,
        arriving: DataState::Idle,
        mtu: None,
        version: None,
        commit: None,
        problems: vec![],
        ..h3.clone()
    };
    vec![h2, h3, old]
}

fn version() -> VersionInfo {
    VersionInfo {
        version: "0.1.0".into(),
        commit: Some("1a2b3c4d5e".into()),
        protocol: 1,
        pid: 77,
        started: Timestamp::from_unix_ms(1_795_185_061_001),
    }
}

fn status() -> Status {
    Status {
        recovery_key: None,
        removed: false,
        health: OverallHealth::Degraded,
        ready: true,
        daemon: version(),
        host: HostInfo {
            name: "h1".into(),
            id: HostId([1; 16]),
            identity: PublicKey([1; 32]),
            cluster: "prod".into(),
            addresses: vec!["10.42.1.1".parse().expect("address"), "fd42:0:0:1::1".parse().expect("address")],
            prefixes: vec![prefix("10.42.1.0/24"), prefix("fd42:0:0:1::/64")],
            announce: vec![],
            interface: "overlay0".into(),
            mtu: 1420,
            listen_port: 51821,
            encapsulation: Encapsulation::Wireguard,
            endpoints: 3,
        },
        peers: peers(),
        flows: FlowTableUsage { count: 12, limit: 262_144 },
        fast_path: Some(overlay_control::api::FastPathStatus {
            enabled: true,
            reason: None,
            flows: 3,
            limit: 16_384,
            packets: 48_211,
        }),
        drops: [("no_route", 4), ("policy", 20), ("ttl", 0)].map(|(why, count)| (why.to_owned(), count)).into(),
        problems: vec![Problem {
            code: "CLOCK".into(),
            what: "the clock is \u{1b}[31m wrong".into(),
            ..problem("CLOCK")
        }],
        fallbacks: vec![problem("PATH_MTU")],
        warnings: Vec::new(),
        service_traffic: Some(service_traffic()),
        edge: edge().addresses,
        sites: None,
        mesh: None,
    }
}

/// A public address that this host announces, and an egress address that another machine uses.
fn edge() -> overlay_control::api::EdgeReport {
    let report = serde_json::json!({
        "addresses": [
            { "address": "192.0.2.80", "purpose": "public", "name": "web", "announcer": "h1", "standbys": ["h3", "h2"],
              "here": "announcing", "note": "on eth0" },
            { "address": "192.0.2.90", "purpose": "egress", "name": "mail", "announcer": null, "standbys": ["h2"],
              "here": "not_a_candidate", "note": "the machine with the hardware address 02:00:00:00:00:07 uses it" },
        ],
        "egress": [{ "name": "mail", "labels": { "role": "mail" }, "addresses": ["192.0.2.90"], "gateways": ["h2"],
                     "to": [], "except": ["10.0.0.0/8"], "chosen": ["10.42.1.5"] }],
    });
    serde_json::from_value(report).expect("a report")
}

/// A node whose kube-proxy has stopped and left its rules.
fn service_traffic() -> overlay_control::api::ServiceTraffic {
    use overlay_control::api::{KubeProxy, KubeProxyMode, ServiceTraffic, TrafficHandler};
    ServiceTraffic {
        pods: TrafficHandler::Overlayd,
        node: TrafficHandler::KubeProxy,
        outside: TrafficHandler::KubeProxy,
        health_checks: TrafficHandler::Overlayd,
        kube_proxy: Some(KubeProxy { mode: KubeProxyMode::Nftables, running: false, has_rules: true }),
    }
}

fn route(text: &str, owner: &str, kind: &str, reason: &str) -> RouteEntry {
    let best = kind != "claim";
    RouteEntry {
        prefix: prefix(text),
        owner: owner.into(),
        kind: kind.into(),
        metric: 0,
        best,
        reason: reason.into(),
        role: None,
    }
}

fn time(ms: u64) -> Timestamp {
    Timestamp::from_unix_ms(1_795_185_061_001 + ms)
}

fn certificate(name: &str, number: u8, rights: &[&str]) -> CertificateInfo {
    CertificateInfo {
        name: name.into(),
        id: HostId([number; 16]),
        identity: PublicKey([number; 32]),
        serial: format!("0-{number}"),
        grants: vec![format!("10.42.{number}.0/24"), format!("fd42:0:0:{number}::/64")],
        labels: [("role".to_owned(), "web".to_owned())].into(),
        rights: rights.iter().map(|right| (*right).to_owned()).collect(),
        ca: "07".repeat(16),
        from: time(0),
        expires: time(2_592_000_000),
        state: if number == 3 { "revoked" } else { "valid" }.into(),
        own: number == 1,
    }
}

fn token_info(id: &str, state: &str, uses_left: u32) -> TokenInfo {
    TokenInfo {
        id: id.into(),
        uses_left,
        expires: time(3_600_000),
        state: state.into(),
        labels: [("role".to_owned(), "web".to_owned())].into(),
        name: (uses_left == 0).then(|| "h2".to_owned()),
        redeemed_by: if uses_left == 0 { vec![HostId([2; 16])] } else { vec![] },
    }
}

fn membership(request: &MembershipRequest) -> Answer {
    let note = |text: &str| Response::Done { changed: true, notes: vec![text.to_owned()] };
    let answer = |response| Response::Membership(response);
    Ok(vec![match request {
        MembershipRequest::Init(_) | MembershipRequest::Join { .. } => {
            answer(MembershipResponse::Joined(NewMembership {
                cluster: "prod".into(),
                name: "h1".into(),
                id: HostId([1; 16]),
                identity: PublicKey([1; 32]),
                prefixes: vec![prefix("10.42.1.0/24"), prefix("fd42:0:0:1::/64")],
                expires: time(2_592_000_000),
            }))
        }
        MembershipRequest::Invite(asked) => answer(MembershipResponse::Invitation(Invitation {
            token: SecretText::new("OVL1-AAAAAAAA-BBBBBBBB".into()),
            id: "0102030405060708".into(),
            expires: time(asked.ttl_s * 1000),
            uses: asked.uses,
            notes: Vec::new(),
        })),
        MembershipRequest::TokenList => answer(MembershipResponse::Tokens(vec![
            token_info("0102030405060708", "open", 2),
            token_info("1112131415161718", "used", 0),
        ])),
        MembershipRequest::CertList => answer(MembershipResponse::Certificates(vec![
            certificate("h1", 1, &["issuer", "policy"]),
            certificate("h2", 2, &[]),
            certificate("h3", 3, &[]),
        ])),
        MembershipRequest::CaExport { .. } => {
            answer(MembershipResponse::Export(AuthorityExport { file: SecretText::new("QUJD".into()), room: 128 }))
        }
        MembershipRequest::CaRecover(_) => answer(MembershipResponse::Recovery(recovery())),
        MembershipRequest::CertRevoke { .. } => note("02020202020202020202020202020202 is permanently revoked"),
        _ => Response::Done { changed: true, notes: vec![] },
    }])
}

fn recovery() -> RecoveryReport {
    let time = Some(Timestamp::from_unix_ms(1_795_185_061_000));
    let host = |number: u8, kept| RecoveryHost {
        name: format!("h{number}"),
        id: HostId([number; 16]),
        subnets: vec![format!("10.42.{number}.0/24").parse().expect("a prefix")],
        kept,
        was_issuer: number == 1,
        admitted: time.filter(|_| number == 5),
        cut_off: time.filter(|_| number == 3),
        too_old: false,
    };
    RecoveryReport {
        hosts: vec![host(2, true), host(3, true), host(4, true), host(1, false), host(5, false)],
        notes: Vec::new(),
    }
}

/// The answer to a request.
pub(crate) fn answer(request: &Request) -> Answer {
    let done =
        |notes: &[&str]| Response::Done { changed: true, notes: notes.iter().map(|n| (*n).to_owned()).collect() };
    let text = |text: &str| Some(text.to_owned());
    Ok(vec![match request {
        Request::Status => Response::Status(Box::new(status())),
        Request::PeerList => Response::Peers(peers()),
        Request::PeerShow { name } => match peers().into_iter().find(|peer| peer.name == *name) {
            Some(peer) => Response::Peer(Box::new(peer)),
            None => {
                let what = format!("no peer is named {name}");
                let next = "`overlayctl peer list` shows them";
                return Err(ApiError::new(
                    Code::NotFound,
                    what,
                    "neither the file nor the command line names it",
                    next,
                ));
            }
        },
        Request::RouteList => Response::Routes(vec![
            route("10.42.1.0/24", "h1", "local", "own prefix"),
            route("10.42.2.0/24", "h2", "member", "allowed by the configuration"),
            route("192.168.7.0/24", "h3", "member", "only claim"),
        ]),
        Request::RouteGet { .. } => Response::Route(route("10.42.2.0/24", "h2", "member", "longest match")),
        Request::RouteAdd { prefix } => Response::RouteAdded(RouteAdded {
            prefix: *prefix,
            changed: true,
            accepted_by: vec!["h2".into()],
            refused_by: vec![RefusingMember {
                member: "h3".into(),
                why: "not in its allow list for h1".into(),
                missing_line: Some(format!("allow = [\"{prefix}\"]")),
            }],
            unanswered: vec!["h4".into()],
            grant_command: None,
            grant_refusal: None,
        }),
        Request::RouteWhy { prefix } => Response::RouteWhy(RouteDetail {
            query: *prefix,
            candidates: vec![route("10.42.2.0/24", "h2", "member", "explicit grant")],
            refused: vec![RefusedRoute {
                prefix: "10.42.2.128/25".parse().expect("a prefix"),
                owner: "h3".into(),
                why: "inside the prefix of h2".into(),
                missing_line: None,
            }],
        }),
        Request::PolicyShow => Response::Policy(PolicyView {
            in_kernel: Vec::new(),
            policy: "default deny\nallow tcp/443 from any to 10.42.1.0/24\nreject any from any to any log"
                .parse()
                .expect("a policy"),
            revision: 4,
            origin: "file".into(),
            cluster: None,
            hits: vec![12, 0],
        }),
        Request::ClusterPolicy(request) => cluster_policy(request),
        Request::PolicyTest(_) => Response::Verdict(PolicyTestResult {
            verdict: PolicyTestVerdict::Reject,
            rule: Some(RuleMatch { number: 2, rule: "reject any from any to any log".into() }),
            reason: "the first rule that matches decides".into(),
            from_owner: text("h1"),
            to_owner: text("h2"),
            steps: vec!["source is owned by h1".into(), "rule 1 does not match: port".into()],
            checks: Vec::new(),
        }),
        Request::FlowList { .. } => Response::Flows {
            flows: vec![FlowInfo {
                containers: Default::default(),
                protocol: "tcp".into(),
                source: "10.42.1.5:40000".into(),
                destination: "10.42.2.7:443".into(),
                state: "established".into(),
                peer: text("h2"),
                packets: 10,
                reply_packets: 9,
                bytes: 4096,
                reply_bytes: 900,
                idle_ms: 1500,
                in_kernel: true,
                names: Default::default(),
            }],
            more: true,
        },
        Request::Trace(request) => Response::Trace(Box::new(trace(request.port == 22))),
        Request::Limit(_) => Response::Limits(vec![LimitInfo {
            selector: "web".into(),
            kind: "container".into(),
            prefixes: vec!["10.42.1.5/32".parse().expect("a prefix")],
            from: LimitRate { bits: Some(100_000_000), burst: Some(262_144), packets: Some(20_000) },
            to: LimitRate::default(),
            dropped_from: 17,
            dropped_to: 0,
        }]),
        Request::EndpointList => Response::Endpoints(vec![EndpointInfo {
            name: "web".into(),
            state: EndpointState::Attached,
            addresses: vec!["10.42.1.4".parse().expect("address")],
            host_interface: "ov0123456789".into(),
            interface: "eth0".into(),
            netns: "/run/netns/web".into(),
            owner: None,
            network: Some("shop".into()),
            labels: [("role".into(), "web".into()), ("tier".into(), "1".into())].into(),
            weak_labels: None,
            names: Vec::new(),
        }]),
        Request::Nat(NatRequest::Unpublish(_)) => Response::Done {
            changed: true,
            notes: vec!["0.0.0.0:8080/tcp to 10.42.1.4:80 is no longer published".into()],
        },
        Request::Definition(DefinitionRequest::Lost) => Response::LostVersions(lost_versions()),
        Request::Definition(DefinitionRequest::Trials) => Response::Trials(Vec::new()),
        Request::Edge(_) => Response::Edge(edge()),
        Request::Dns(DnsRequest::Status) => Response::Dns(DnsStatus {
            has_domain_rules: false,
            unjudged: Vec::new(),
            cluster_domain: None,
            enabled: true,
            domain: "overlay.internal".into(),
            servers: vec!["10.42.1.1".parse().expect("address")],
            forward: vec!["192.0.2.53".parse().expect("address")],
            hosts: 3,
            containers: 12,
            answered: 1000,
            forwarded: 40,
            refused: 2,
        }),
        Request::Dns(DnsRequest::SetNames { .. }) => Response::Done { changed: true, notes: vec![] },
        Request::Nat(NatRequest::List) => Response::PublishedPorts(vec![published(8080, Some("web"))]),
        Request::Nat(NatRequest::Publish(_)) => Response::PublishedPorts(vec![published(8443, None)]),
        Request::Network(NetworkRequest::List | NetworkRequest::Show { .. }) => Response::Networks(vec![NetworkInfo {
            name: "shop".into(),
            mode: NetworkMode::Bridge,
            internal: true,
            pool: vec![prefix("10.42.0.0/16")],
            here: true,
            hosts: ["h1", "h2"].map(network_host).to_vec(),
            endpoints: vec!["web".into()],
            notes: vec!["hosts disagree about it".into()],
        }]),
        Request::Ipam(IpamRequest::Show) => Response::Ipam(IpamResponse::Usage(
            [
                ("default", "10.42.1.0/24", 219),
                ("default", "fd42:0:0:1::/64", u64::MAX),
                ("shop", "10.42.1.224/27", 31),
            ]
            .map(|(network, block, free)| IpamUsage {
                network: network.into(),
                prefix: prefix(block),
                used: 1,
                resting: 2,
                reserved: 0,
                free,
            })
            .to_vec(),
        )),
        Request::Ipam(IpamRequest::List) => Response::Ipam(IpamResponse::Addresses(
            [
                (AddressState::Used, Some("web"), None),
                (AddressState::Resting, Some("old"), Some(41)),
                (AddressState::Reserved, None, None),
            ]
            .map(|(state, endpoint, seconds)| IpamAddress {
                address: "10.42.1.4".parse().expect("address"),
                network: "default".into(),
                state,
                endpoint: endpoint.map(Into::into),
                owner: endpoint.map(|_| "cni/pods".into()),
                seconds,
            })
            .to_vec(),
        )),
        Request::Ipam(IpamRequest::Remembered) => Response::Ipam(IpamResponse::Remembered(Vec::new())),
        Request::Ipam(IpamRequest::Check { .. }) => Response::Ipam(IpamResponse::Findings(vec![
            IpamFinding { what: "link ov0123456789 belongs to no endpoint".into(), fixed: true, why: None },
            IpamFinding { what: "endpoint web has a lease and no link".into(), fixed: false, why: text("disk full") },
        ])),
        Request::ConfigShow => {
            let file =
                ValueOrigin { layer: OriginLayer::File, file: text("/etc/overlay/overlayd.toml"), line: Some(2) };
            let default = ValueOrigin { layer: OriginLayer::Default, file: None, line: None };
            Response::Settings(vec![
                EffectiveSetting { key: "node.name".into(), value: "h1".into(), origin: file },
                EffectiveSetting { key: "overlay.mtu".into(), value: "auto".into(), origin: default },
            ])
        }
        Request::ConfigDiff => Response::Changes(vec![
            ConfigChange { key: "log.level".into(), from: text("info"), to: text("debug"), applies: ApplyMode::Live },
            ConfigChange { key: "overlay.mtu".into(), from: text("auto"), to: None, applies: ApplyMode::Restart },
        ]),
        Request::ConfigReload => Response::Changes(vec![]),
        Request::PingStart { .. } => Response::PingStarted { id: 5 },
        Request::PingPoll { id: 5 } => Response::Ping(PingProgress {
            peer: "h2".into(),
            address: None,
            encapsulation: Encapsulation::Wireguard,
            endpoint: text("192.0.2.2:51821"),
            replies: vec![
                PingReply { sequence: 1, rtt_us: Some(400) },
                PingReply { sequence: 2, rtt_us: None },
                PingReply { sequence: 3, rtt_us: Some(12_345) },
            ],
            done: true,
        }),
        Request::WaitReady => Response::Ready { ready: false, missing: vec!["h3 was not tried yet".into()] },
        Request::Doctor { .. } => Response::Findings(vec![
            Finding { check: "forwarding".into(), status: FindingStatus::Ok, why: "on".into(), fix: None, undo: None },
            Finding {
                check: "rp_filter".into(),
                status: FindingStatus::Bad,
                why: "1 on all, which drops packets from the overlay".into(),
                fix: text("sysctl -w net.ipv4.conf.all.rp_filter=2"),
                undo: text("sysctl -w net.ipv4.conf.all.rp_filter=1"),
            },
        ]),
        Request::Membership(request) => return membership(request),
        Request::EventsFollow => {
            let event = |kind: &str, cause: &str| {
                let time = Timestamp::from_unix_ms(1_795_185_061_001);
                Response::Event(Event {
                    time,
                    severity: Severity::Warn,
                    kind: kind.into(),
                    subject: text("h3"),
                    cause: cause.into(),
                })
            };
            let begun = Response::Done { changed: false, notes: vec![] };
            return Ok(vec![begun, event("peer-down", "no answer to 3 probes"), event("peer-up", "answered")]);
        }
        Request::EventList => Response::Events(Vec::from([0, 1, 2].map(|number| Event {
            time: time(number * 1000),
            severity: Severity::Info,
            kind: "member-up".into(),
            subject: Some(format!("h{number}")),
            cause: "it answers gossip probes".into(),
        }))),
        Request::Service(ServiceRequest::List) => Response::Service(Box::new(ServiceResponse::Services(vec![web()]))),
        Request::Service(ServiceRequest::Checks) => {
            Response::Service(Box::new(ServiceResponse::Checks(vec![CheckInfo {
                id: "web-1:http".into(),
                name: "HTTP 10.42.1.4:80".into(),
                instance: "web-1".into(),
                service: "web".into(),
                health: service::Health::Critical,
                output: "503 Service Unavailable\nthe database is down".into(),
                spec: service::CheckSpec::new(service::CheckProbe::Http("http://10.42.1.4/health".into())),
            }])))
        }
        Request::Kubernetes(_) => Response::Kubernetes(overlay_control::api::KubernetesStatus {
            position: Some(overlay_wire::kubernetes::SyncPosition { session: 7, number: 3 }),
            changed: Some(Timestamp::from_unix_ms(1_700_000_000_000)),
            service_ranges: vec!["10.96.0.0/12".parse().expect("a prefix")],
            services: 12,
            endpoints: 31,
            gateways: vec!["n1".into(), "n2".into()],
            pool: vec!["10.42.0.0/16".parse().expect("a prefix")],
            service_traffic: Some(service_traffic()),
            policies: Some(overlay_control::api::NetworkPolicyStatus {
                enforced: true,
                network_policies: 9,
                cluster_network_policies: 2,
                audited: 1,
                own_pods: 14,
                awaited_pods: 0,
                remote_pods: 23,
            }),
            pod: None,
        }),
        Request::Upgrade | Request::UpgradeStatus => Response::Upgrade(overlay_control::api::UpgradeStatus {
            pid: 977,
            software: "0.4.1+5e4d3c2b1a".into(),
            took_over: Some(overlay_control::api::TakeOver {
                from: "0.4.0+1a2b3c4d5e".into(),
                pause_us: 1_340,
                flows: 5_120,
                restarted_because: None,
            }),
            ..Default::default()
        }),
        Request::Version => Response::Version(version()),
        Request::PolicyApply { .. } => done(&["2 flows were cut"]),
        Request::PeerRemove { .. } => Response::Done { changed: false, notes: vec![] },
        _ => done(&[]),
    }])
}

/// A service with two instances.
fn web() -> ServiceInfo {
    let instance = |id: &str| InstanceInfo {
        host: "h1".into(),
        instance: service::Instance {
            service: "web".into(),
            id: id.into(),
            address: "10.42.1.4".parse().expect("address"),
            port: 80,
            weight: 1,
            health: service::Health::Passing,
            draining: false,
            external: false,
            tags: vec!["v1".into()],
            meta: [("build".into(), "7".into())].into(),
            checks: Vec::new(),
        },
        reachable: true,
        picked: 12,
        active: 2,
        ejected: false,
    };
    ServiceInfo {
        public: Some(overlay_wire::edge::PublicAddresses {
            addresses: vec![[192, 0, 2, 80].into()],
            ..Default::default()
        }),
        name: "web".into(),
        vips: Vec::new(),
        ports: Vec::new(),
        definition: service::ServiceDefinition::default(),
        defined_by: None,
        conflicts: Vec::new(),
        instances: vec![instance("web-1"), instance("web-2")],
        opened: 24,
        active: 4,
        retried: 0,
        limited: 0,
        refused: 0,
    }
}

fn trace(denied: bool) -> Trace {
    let step = |host: &str, step: &str, outcome, text: &str, permit: Option<&str>| TraceStep {
        host: host.into(),
        step: step.into(),
        outcome,
        text: text.into(),
        permit: permit.map(str::to_owned),
    };
    let pass = TraceOutcome::Pass;
    let mut steps = vec![
        step("h1", "path", pass, "10.42.1.5 is on this host, 10.42.2.7 is owned by h2: goes to h2", None),
        step("h1", "policy", pass, "default members: members may talk to each other", None),
    ];
    steps.push(match denied {
        true => {
            let permit = "the rule `allow tcp/22 from 10.42.1.5 to 10.42.2.7` in front of rule 1";
            step("h2", "policy", TraceOutcome::Denied, "rule 1: deny tcp/22 from any to any", Some(permit))
        }
        false => step("h2", "delivery", pass, "to the container web\u{1b}[2J through ov12", None),
    });
    Trace {
        receiver: None,
        source_namespace: None,
        packet: "tcp 10.42.1.5:49152 -> 10.42.2.7:22, 40 bytes".into(),
        from: "10.42.1.5".parse().expect("an address"),
        to: "10.42.2.7".parse().expect("an address"),
        protocol: 6,
        source_port: 49152,
        port: 22,
        outcome: if denied { TraceOutcome::Denied } else { pass },
        steps,
        missing: (!denied).then(|| "h3 was not asked".to_owned()),
        sent: None,
        filter: None,
        checks: Vec::new(),
        names: Default::default(),
    }
}

fn cluster_policy(request: &PolicyRequest) -> Response {
    let host = |name: &str, state, why: Option<&str>| PolicyHost {
        name: name.into(),
        state,
        revision: (state != PolicyHostState::Waiting).then_some(7),
        why: why.map(str::to_owned),
        age_s: (state != PolicyHostState::Waiting).then_some(4),
    };
    let past = |revision, made: &str, rules| PolicyRevision {
        revision,
        author: "h1".into(),
        made: made.into(),
        seen: (std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_784_937_600)).into(),
        rules,
    };
    match request {
        PolicyRequest::Apply { .. }
        | PolicyRequest::Confirm
        | PolicyRequest::Rollback { .. }
        | PolicyRequest::EnforceShadow { .. } => Response::PolicyWritten(PublishedRevision {
            trial: None,
            revision: 7,
            hash: "0a1b2c3d4e5f".into(),
            notes: vec!["rule 2 matches nothing: no member is named h9".into()],
        }),
        PolicyRequest::Status => Response::ClusterPolicy(Box::new(ClusterPolicyStatus {
            revision: 7,
            hash: "0a1b2c3d4e5f".into(),
            author: Some("h1".into()),
            made: Some("applied from a file".into()),
            stage: PolicyStage::OnTrial,
            left_s: Some(42),
            previous: Some(5),
            in_force: 7,
            hosts: vec![
                host("h1", PolicyHostState::InForce, None),
                host("h2", PolicyHostState::Refused, Some("line 3: `zone` is not an action")),
                host("h3", PolicyHostState::Unreachable, None),
            ],
            history: vec![past(7, "applied from a file", Some(12)), past(6, "no policy of the cluster", None)],
        })),
        PolicyRequest::Shadow { .. } => Response::Done { changed: true, notes: Vec::new() },
        PolicyRequest::Texts => Response::PolicyTexts(Box::new(PolicyTexts {
            shadow: None,
            revision: 7,
            cluster: Some(
                "default deny\nallow tcp/443 from any to 10.42.1.0/24\nallow udp/53 from any to any\n".into(),
            ),
            local: "default deny\nallow tcp/80,443 from any to 10.42.1.0/24\nallow udp/53 from any to any"
                .parse()
                .expect("a policy"),
        })),
    }
}

/// Two lost versions of a site, one of the policy, and a version that only this host has.
fn lost_versions() -> Vec<LostVersion> {
    let version = |id: u8, author: &str, text: Option<&str>| VersionSummary {
        id: VersionId([id; 16]),
        author: author.into(),
        written: time(u64::from(id) * 1000),
        text: text.map(str::to_owned),
    };
    let of_site = |lost| LostVersion {
        key: DefinitionId::new(DefinitionKind::SITE, "a.test"),
        lost,
        overwritten_by: Some(version(0x33, "h2", Some(r#"{"compress":true,"to":"web"}"#))),
    };

    vec![
        of_site(version(0x11, "h1", Some(r#"{"sources":["203.0.113.0/24"],"to":"web"}"#))),
        of_site(version(0x22, "h3", None)),
        LostVersion {
            key: DefinitionId::new(DefinitionKind::POLICY, ""),
            lost: version(0x44, "h1", Some("default members\ndeny tcp/22 from any to any\n")),
            overwritten_by: Some(version(0x55, "h2", Some("default members\n"))),
        },
        LostVersion {
            key: DefinitionId::new(DefinitionKind::SERVICE_RULES, "web"),
            lost: version(0x66, "h4", Some(r#"{"timeout":"2s"}"#)),
            overwritten_by: None,
        },
    ]
}
