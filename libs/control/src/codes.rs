//! Every error code of the product, with its exit code and meaning. The table in `docs/reference/errors.md` is generated from this file.

use std::fmt;

/// Exit codes of `overlayctl` and `overlayd`.
pub mod exit {
    /// All went well.
    pub const OK: u8 = 0;
    /// The command failed for a reason that has no code of its own.
    pub const FAILED: u8 = 1;
    /// The command line or a file was wrong.
    pub const USAGE: u8 = 2;
    /// The daemon is not reachable.
    pub const NOT_REACHABLE: u8 = 3;
    /// The thing named does not exist.
    pub const NOT_FOUND: u8 = 4;
    /// The change collides with what is there.
    pub const CONFLICT: u8 = 5;
    /// The caller may not do this.
    pub const PERMISSION: u8 = 6;
    /// The answer did not come in time.
    pub const TIMED_OUT: u8 = 7;
    /// This host is not a member of a cluster.
    pub const NOT_MEMBER: u8 = 8;
    /// `status --check`: something is not as it should be, packets flow. `policy try`, `policy shadow`, `kubernetes policy try` and `container list`: the result is incomplete. A change: it is stored, but not active on every reachable host.
    pub const DEGRADED: u8 = 10;
    /// `status --check`: packets do not flow.
    pub const UNHEALTHY: u8 = 11;
    /// `policy test`: the policy forbids it. `kubernetes policy try`: the change would forbid a flow.
    pub const DENIED: u8 = 20;
    /// No host owns the destination.
    pub const NO_ROUTE: u8 = 21;
    /// The owner of the destination does not answer.
    pub const PATH_DOWN: u8 = 22;
    /// The packet is too big for the path.
    pub const TOO_BIG: u8 = 23;
    /// The source may not be used from there.
    pub const ANTI_SPOOF: u8 = 24;
}

macro_rules! codes {
    ($($variant:ident $name:literal $exit:ident $meaning:literal $advice:literal;)+) => {
        /// One kind of error.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Code {
            $(#[doc = $meaning] $variant,)+
        }

        impl Code {
            /// Every code, in the order of `docs/reference/errors.md`.
            pub const ALL: &[Self] = &[$(Self::$variant,)+];

            /// The name shown in `error[NAME]`.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            /// The exit code of a command that ends with this error.
            #[must_use]
            pub fn exit(self) -> u8 {
                match self { $(Self::$variant => exit::$exit,)+ }
            }

            /// What it means, in one sentence.
            #[must_use]
            pub fn meaning(self) -> &'static str {
                match self { $(Self::$variant => $meaning,)+ }
            }

            /// What to do in general, as the manual says it; each error has its own next step.
            #[must_use]
            pub fn advice(self) -> &'static str {
                match self { $(Self::$variant => $advice,)+ }
            }
        }
    };
}

codes! {
    Usage "USAGE" USAGE "The command line is wrong."
        "See `overlayctl help COMMAND`.";
    Config "CONFIG" USAGE "The configuration is invalid."
        "Correct it and run `overlayd --check FILE`.";
    Policy "POLICY" USAGE "A rule has a syntax error."
        "See the [policy language](policy-language.md).";
    Invalid "INVALID" USAGE "A value is invalid."
        "See the message.";
    NotRunning "NOT_RUNNING" NOT_REACHABLE "Nothing answers on the control socket."
        "Run `systemctl status overlayd`, or pass `--socket`.";
    VersionSkew "VERSION_SKEW" NOT_REACHABLE "The daemon speaks another version of the control protocol."
        "Restart it, or use its own `overlayctl`.";
    BadFrame "BAD_FRAME" NOT_REACHABLE "The control socket speaks another protocol."
        "Check `--socket`.";
    NotFound "NOT_FOUND" NOT_FOUND "The named object does not exist."
        "Use the matching `list` command.";
    Conflict "CONFLICT" CONFLICT "The change conflicts with another setting."
        "Remove one of the two.";
    Stale "STALE" CONFLICT "Another command changed the same definition in the meantime."
        "Run the command again.";
    RestartNeeded "RESTART_NEEDED" CONFLICT "These changes cannot be reloaded."
        "Run `overlayctl upgrade`, restart the daemon, or undo them.";
    ReadOnly "READ_ONLY" CONFLICT "The configuration file sets this."
        "Edit the file and reload.";
    Permission "PERMISSION" PERMISSION "You may not do this."
        "Run as root, or join [the right groups](configuration.md#control-socket-permissions).";
    Timeout "TIMEOUT" TIMED_OUT "No answer arrived in time."
        "Try again, then run `overlayctl doctor`.";
    NotReady "NOT_READY" TIMED_OUT "The host did not become ready in time."
        "See `overlayctl status`.";
    NotMember "NOT_MEMBER" NOT_MEMBER "This host is in no cluster."
        "Run `overlayctl setup`.";
    AlreadyMember "ALREADY_MEMBER" CONFLICT "This host is already in a cluster."
        "Run `overlayctl leave`, or edit the file that makes it a member.";
    NotIssuer "NOT_ISSUER" PERMISSION "This host lacks the authority's key."
        "Use an issuer from `overlayctl cert list`.";
    Token "TOKEN" USAGE "The token is malformed or incomplete."
        "Copy it again.";
    JoinRefused "JOIN_REFUSED" CONFLICT "The issuer refused the host."
        "See [A host cannot join](../guide/troubleshooting.md#a-host-cannot-join).";
    JoinTimeout "JOIN_TIMEOUT" TIMED_OUT "The issuer did not answer."
        "See [A host cannot join](../guide/troubleshooting.md#a-host-cannot-join).";
    Passphrase "PASSPHRASE" PERMISSION "The passphrase is wrong, or the export was modified."
        "Use the export's passphrase.";
    Busy "BUSY" FAILED "The daemon has too many connections or tasks."
        "Close other watchers and try again.";
    Lagged "LAGGED" FAILED "The client read too slowly and lost events."
        "Start the stream again.";
    Unsupported "UNSUPPORTED" FAILED "The daemon or kernel cannot do this."
        "See the message.";
    Namespace "NAMESPACE" FAILED "A change in a container's namespace failed and was undone."
        "See the message.";
    Io "IO" FAILED "A file could not be read or written."
        "See the message.";
    Internal "INTERNAL" FAILED "The daemon failed unexpectedly."
        "Please report it, with the journal.";
    Denied "DENIED" DENIED "The policy forbids the packet."
        "Run `overlayctl trace FROM TO --why-not`.";
    WouldOpen "WOULD_OPEN" DENIED "With `--refuse-opening`, the change would open an entry point to the cluster, or might."
        "Review the entry points that it names, and run the command without that option.";
    NoRoute "NO_ROUTE" NO_ROUTE "No host owns the destination."
        "Run `overlayctl route why`.";
    PathDown "PATH_DOWN" PATH_DOWN "The destination's owner does not answer."
        "Run `overlayctl doctor --peer NAME`.";
    TooBig "TOO_BIG" TOO_BIG "The packet is too big and may not be fragmented."
        "`overlayctl peer show NAME` shows the MTU.";
    AntiSpoof "ANTI_SPOOF" ANTI_SPOOF "The sender does not own the source address."
        "`overlayctl route get SOURCE` shows who does.";
    Capability "CAPABILITY" PERMISSION "The daemon lacks a capability."
        "Give it CAP_NET_ADMIN and CAP_NET_RAW.";
    TunMissing "TUN_MISSING" FAILED "/dev/net/tun cannot be opened."
        "Run `modprobe tun`, or pass the device into the container.";
    TunInUse "TUN_IN_USE" CONFLICT "Another program uses the TUN device."
        "Stop it, or set `overlay.interface`.";
    PortInUse "PORT_IN_USE" CONFLICT "Another program uses the UDP port."
        "Stop it, or set `overlay.listen_port`.";
    SocketInUse "SOCKET_IN_USE" CONFLICT "Another daemon uses the control socket."
        "Stop it, or set `paths.socket`.";
    AlreadyRunning "ALREADY_RUNNING" CONFLICT "Another daemon uses the state or runtime directory."
        "Stop it, or set `[paths]`.";
    TakeOver "TAKE_OVER" FAILED "A new daemon could not take over, and the old one carries on."
        "Correct what the message names, and [upgrade](../guide/upgrade.md) again.";
    Identity "IDENTITY" FAILED "The identity key is missing, unreadable or not the configured one."
        "Check its [mode and owner](configuration.md#syntax), or restore it from a backup.";
    IdentityInUse "IDENTITY_IN_USE" FAILED "Another machine is running with this host's identity."
        "See [Copy or move a host](membership.md#copying-or-moving-a-host).";
    StateNewer "STATE_NEWER" FAILED "A newer release wrote this state file."
        "Run that release again, and keep the file.";
    StateDamaged "STATE_DAMAGED" FAILED "Every copy of a state file is damaged."
        "Read [State files](state-files.md), then move both copies away.";
    StateForeign "STATE_FOREIGN" FAILED "Another user owns the state or can write to it."
        "Check its contents, then run the command shown.";
    HostNetwork "HOST_NETWORK" CONFLICT "The pool overlaps one of this host's networks."
        "Choose another `--pool`, or see [A host cannot join](../guide/troubleshooting.md#a-host-cannot-join).";
    KernelTunnel "KERNEL_TUNNEL" CONFLICT "A kernel tunnel device would intercept GRE or IPIP."
        "Remove it, or use WireGuard.";
    Plumbing "PLUMBING" FAILED "A route, rule, link or firewall entry could not be installed."
        "Run `overlayctl doctor`.";
    Clock "CLOCK" FAILED "A clock is too far off to start without state, to change a service or a site, or to begin a trial."
        "Run `timedatectl set-ntp true`.";
}

impl Code {
    /// The code of a name, where this release knows it.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|code| code.name() == name)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_found() {
        for code in Code::ALL {
            assert_eq!(Code::from_name(code.name()), Some(*code));
        }
        assert_eq!(Code::from_name("NO_SUCH_CODE"), None);
    }
}
