//! The parts that are broken, each with the words that name its cause and the callers that must notice.

use super::cluster::Caller;

pub(super) struct Break {
    pub(super) name: &'static str,
    pub(super) place: Place,
    pub(super) damage: &'static str,
    /// The callers that must fail, given the chosen host. Others may fail too.
    victims: fn(usize) -> Vec<Caller>,
    /// Whether the cause shows only after requests have failed.
    pub(super) needs_requests: bool,
    /// The words of one entry in the chosen host's `status`.
    pub(super) cause: &'static [&'static str],
    pub(super) remedy: Remedy,
    /// The script that leaves the cluster as it was, whether or not the remedy has worked.
    pub(super) undo: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Either,
    Both,
    /// h1, which has the login and may write definitions.
    First,
}

pub(super) enum Remedy {
    /// The command that the advice gives.
    Command,
    /// The advice has these words, and the script does what they say.
    Described { words: &'static str, script: &'static str },
}

impl Break {
    pub(super) fn victims(&self, host: usize) -> Vec<Caller> {
        (self.victims)(host)
    }
}

const PLUGIN: Break = Break {
    name: "",
    place: Place::Either,
    damage: "",
    victims: |host| vec![Caller::Container(host)],
    needs_requests: false,
    cause: &["problem[PLUGIN_MISSING]", "Docker", "overlay-docker.socket is off"],
    remedy: Remedy::Command,
    undo: "systemctl reset-failed; systemctl is-active overlay-docker || systemctl unmask overlay-docker.socket
           overlayctl plugin docker install; systemctl start overlay-docker",
};

const PROXY: Break = Break {
    victims: |host| vec![Caller::Visitor(host), Caller::Member(host)],
    cause: &["problem[PROXY_DOWN]", "overlay-proxy.path is stopped"],
    undo: "systemctl reset-failed; systemctl is-active overlay-proxy || systemctl unmask overlay-proxy
           systemctl start overlay-proxy.path",
    ..PLUGIN
};

/// README's container, on both hosts.
const WEB: Break = Break {
    place: Place::Both,
    victims: |_| Caller::USUAL.to_vec(),
    remedy: Remedy::Described { words: "listen on 0.0.0.0 at that port", script: "web" },
    undo: "web",
    ..PLUGIN
};

/// A container that claims a new name.
const NEW: Break = Break {
    victims: |_| vec![Caller::Newcomer(0), Caller::Newcomer(1)],
    cause: &["problem[SITE_WAITING]", "Connection refused"],
    remedy: Remedy::Described { words: "listen on 0.0.0.0 at that port", script: "new 80 $good" },
    undo: "docker rm -f new",
    ..PLUGIN
};

const CERTIFICATE: Break = Break {
    victims: |host| vec![Caller::Member(host)],
    remedy: Remedy::Described { words: "/etc/overlay-proxy", script: "certify valid" },
    undo: "certify valid",
    ..PLUGIN
};

const LOGIN: Break = Break {
    place: Place::First,
    victims: |_| vec![Caller::Member(0), Caller::Member(1)],
    undo: "echo 200 OK >/srv/login/status; docker start login; overlayctl site settings set login --set forward_auth.to=login",
    ..PLUGIN
};

const FIREWALL: Break = Break {
    victims: |host| vec![Caller::Visitor(host), Caller::Member(host)],
    cause: &["problem[PROXY_BLOCKED]", "table inet admin", "443"],
    undo: "nft delete table inet admin",
    ..PLUGIN
};

pub(super) static BREAKS: &[Break] = &[
    Break {
        name: "daemon stopped",
        damage: "systemctl stop overlayd",
        victims: |host| vec![Caller::Visitor(host)],
        cause: &["error[", "systemctl start overlayd"],
        undo: "systemctl start overlayd",
        ..PLUGIN
    },
    Break {
        name: "dockerd stopped",
        damage: "systemctl stop docker.socket docker",
        cause: &["problem[DOCKER_DOWN]", "docker.service is stopped"],
        undo: "systemctl reset-failed; systemctl start docker",
        ..PLUGIN
    },
    Break {
        name: "plugin's service stopped",
        damage: "systemctl stop overlay-docker.service",
        cause: &["problem[DOCKER_DNS]", "plugin", "not running"],
        ..PLUGIN
    },
    Break { name: "plugin's socket stopped", damage: "systemctl stop overlay-docker.socket", ..PLUGIN },
    Break { name: "plugin removed", damage: "overlayctl plugin docker remove", ..PLUGIN },
    Break {
        name: "plugin masked",
        damage: "systemctl stop overlay-docker.socket; systemctl mask overlay-docker.socket",
        cause: &["problem[PLUGIN_MISSING]", "overlay-docker.socket is masked"],
        ..PLUGIN
    },
    Break {
        name: "plugin's file damaged",
        damage: "echo '{' >/var/lib/overlay-docker/endpoints/torn.json; systemctl restart overlay-docker || true",
        cause: &["problem[PLUGIN_MISSING]", "endpoints/torn.json is damaged"],
        undo: "rm -f /var/lib/overlay-docker/endpoints/torn.*; systemctl reset-failed; systemctl start overlay-docker",
        ..PLUGIN
    },
    Break {
        name: "plugin started by hand and killed",
        damage: "systemctl stop overlay-docker.socket overlay-docker; timeout -s KILL 3 overlay-docker || true",
        cause: &["problem[PLUGIN_MISSING]", "nothing listens at its socket"],
        ..PLUGIN
    },
    Break { name: "proxy's service stopped", damage: "systemctl stop overlay-proxy.path overlay-proxy", ..PROXY },
    Break { name: "proxy's socket stopped", damage: "systemctl stop overlay-proxy.path overlay-proxy.socket", ..PROXY },
    Break {
        name: "proxy's namespace stopped",
        damage: "systemctl stop overlay-proxy.path overlay-proxy-network",
        ..PROXY
    },
    Break {
        name: "proxy masked",
        damage: "systemctl mask --now overlay-proxy",
        cause: &["problem[PROXY_DOWN]", "overlay-proxy.service is masked"],
        ..PROXY
    },
    Break {
        name: "proxy's port taken",
        damage: "systemctl stop overlay-proxy.path overlay-proxy.socket
                 systemd-run --collect --unit rival --service-type forking busybox httpd -p 80
                 systemctl start overlay-proxy.path",
        cause: &["problem[PROXY_DOWN]", "overlay-proxy.socket has failed"],
        remedy: Remedy::Described { words: "another program has port 80", script: "systemctl stop rival" },
        undo: "systemctl stop rival || true; systemctl reset-failed; systemctl start overlay-proxy.path",
        ..PROXY
    },
    Break {
        name: "web's port",
        damage: "web 'command: httpd -f -p 8080'",
        cause: &["problem[SITE_UNSERVED]", "hello.example.com", ":80: Connection refused"],
        ..WEB
    },
    Break {
        name: "web's port on one host",
        place: Place::Either,
        damage: "web 'command: httpd -f -p 8080'",
        victims: |_| Vec::new(),
        cause: &["fallback[SITE_INSTANCE_FAILING]", ":80: Connection refused"],
        ..WEB
    },
    Break {
        name: "web's HEALTHCHECK",
        damage: "web 'healthcheck: { test: exit 1, interval: 1s, retries: 1 }'",
        cause: &["problem[SITE_UNSERVED]", "the container is unhealthy"],
        remedy: Remedy::Described { words: "the health check", script: "web" },
        ..WEB
    },
    Break { name: "new container's port", damage: "new 8080 $good", ..NEW },
    Break { name: "new container on loopback", damage: "new 127.0.0.1:80 $good", ..NEW },
    Break {
        name: "new container's HTTP check",
        damage: "new 80 $good --label overlay.service.check.http=/missing",
        cause: &["problem[SITE_WAITING]", "404 Not Found"],
        remedy: Remedy::Described {
            words: "the health check",
            script: "new 80 $good --label overlay.service.check.http=/",
        },
        ..NEW
    },
    Break {
        name: "new container's HEALTHCHECK",
        damage: "new 8080 $good --health-cmd 'exit 1' --health-interval 1s --health-retries 1",
        cause: &["problem[SITE_WAITING]", "the container is unhealthy"],
        ..NEW
    },
    Break {
        name: "label without a port among two",
        damage: "new 80 $good --expose 22",
        cause: &["problem[SERVICES_LEFT_OUT]", "overlay.service.port=PORT"],
        remedy: Remedy::Described {
            words: "correct the label",
            script: "new 80 $good --expose 22 --label overlay.service.port=80",
        },
        ..NEW
    },
    Break {
        name: "label misspelt",
        damage: "new 80 --network hello_default --expose 80 --label overlay.service.hots=$NAME",
        cause: &["problem[SERVICES_LEFT_OUT]", "hots"],
        remedy: Remedy::Described { words: "correct the label", script: "new 80 $good" },
        ..NEW
    },
    Break {
        name: "label of another domain",
        damage: "new 80 --network hello_default --expose 80 --label overlay.service.host=new.example.org",
        cause: &["problem[SITE_CLAIM_REFUSED]", "new.example.org"],
        remedy: Remedy::Described { words: "site allow", script: "new 80 $good" },
        ..NEW
    },
    Break {
        name: "label of missing settings",
        damage: "new 80 $good --label overlay.service.settings=logon",
        cause: &["problem[SITE_CLOSED]", "logon"],
        remedy: Remedy::Described {
            words: "correct its name",
            script: "new 80 $good --label overlay.service.settings=login",
        },
        ..NEW
    },
    Break {
        name: "label outside the overlay",
        damage: "new 80 --expose 80 --label overlay.service.host=$NAME",
        cause: &["problem[LABELS_IGNORED]", "new"],
        remedy: Remedy::Described { words: "the driver `overlayd`", script: "new 80 $good" },
        ..NEW
    },
    Break {
        name: "certificate removed",
        damage: "rm /etc/overlay-proxy/guarded.*",
        cause: &["problem[SITE_CERTIFICATE]", "guarded.example.com"],
        ..CERTIFICATE
    },
    Break {
        name: "certificate expired",
        damage: "issue brief -not_after $(date -u -d '+5 seconds' +%Y%m%d%H%M%SZ); certify brief",
        cause: &["problem[SITE_CERTIFICATE]", "guarded.example.com", "expired"],
        ..CERTIFICATE
    },
    Break {
        name: "login stopped",
        damage: "docker stop login",
        cause: &["problem[SITE_UNSERVED]", "guarded.example.com cannot reach login"],
        remedy: Remedy::Described { words: "service show login", script: "docker start login" },
        ..LOGIN
    },
    Break {
        name: "login misspelt",
        damage: "overlayctl site settings set login --set forward_auth.to=logon",
        cause: &["problem[SITE_UNSERVED]", "there is no service logon"],
        remedy: Remedy::Described {
            words: "site show",
            script: "overlayctl site settings set login --set forward_auth.to=login",
        },
        ..LOGIN
    },
    Break {
        name: "login answers 500",
        damage: "echo 500 Internal Server Error >/srv/login/status",
        needs_requests: true,
        cause: &["problem[SITE_UNSERVED]", "the login has answered 500"],
        remedy: Remedy::Described { words: "log of the login", script: "echo 200 OK >/srv/login/status" },
        ..LOGIN
    },
    Break { name: "firewall against HTTPS", damage: "firewall input accept 'tcp dport 443 reject;'", ..FIREWALL },
    Break {
        name: "firewall that admits only SSH and UDP",
        damage: "firewall input drop 'ct state established,related accept; iif lo accept; tcp dport 22 accept; \
                 meta l4proto { udp, icmp, icmpv6 } accept; udp dport 51821 accept;'",
        ..FIREWALL
    },
    Break {
        name: "firewall against forwarding",
        damage: "firewall forward drop",
        victims: |host| vec![Caller::Visitor(host), Caller::Container(host)],
        cause: &["problem[FORWARD_DROPPED]", "table inet admin"],
        ..FIREWALL
    },
    Break {
        name: "firewall against the tunnel",
        place: Place::First,
        damage: "firewall input accept 'udp dport 51821 drop;'",
        victims: |_| vec![Caller::Device, Caller::Member(1)],
        cause: &["problem[INPUT_DROPPED]", "table inet admin", "51821"],
        ..FIREWALL
    },
];
