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
    /// `status --check`: something is not as it should be, packets flow. `kubernetes policy try`: the result is incomplete.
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
        "See `overlayctl help` or `overlayctl help COMMAND`.";
    Config "CONFIG" USAGE "The configuration has problems. Each is listed with its file, line and key."
        "Correct them and run `overlayd --check FILE`. Nothing was changed.";
    Policy "POLICY" USAGE "A policy rule has a syntax error."
        "Check the quoted word against the [rule language](policy-language.md). Nothing was changed.";
    Invalid "INVALID" USAGE "A value in the request is invalid."
        "The message names the value and what is expected.";
    NotRunning "NOT_RUNNING" NOT_REACHABLE "Nothing answers on the control socket."
        "Run `systemctl status overlayd`, or pass the right path with `--socket`.";
    VersionSkew "VERSION_SKEW" NOT_REACHABLE "The daemon and the program speak different versions of the control protocol."
        "Restart the daemon after an upgrade, or use the `overlayctl` that came with it.";
    BadFrame "BAD_FRAME" NOT_REACHABLE "The control socket sent something that is not in the protocol."
        "Check that `--socket` points to overlayd's socket.";
    NotFound "NOT_FOUND" NOT_FOUND "The peer, route, endpoint or flow does not exist."
        "Use the matching `list` command to see what exists.";
    Conflict "CONFLICT" CONFLICT "The change conflicts with the configuration file or an earlier change."
        "The message names both settings. Remove one.";
    RestartNeeded "RESTART_NEEDED" CONFLICT "The reload was refused because some changes need a restart."
        "`overlayctl config diff` lists them. Restart the daemon or undo them.";
    ReadOnly "READ_ONLY" CONFLICT "The configuration file sets this, so the command line cannot change it."
        "Edit the file and run `overlayctl config reload`.";
    Permission "PERMISSION" PERMISSION "You may not open the socket, or may not make changes."
        "Run as root, or join [the right groups](configuration.md#who-may-use-the-control-socket).";
    Timeout "TIMEOUT" TIMED_OUT "The answer did not arrive in time."
        "Try again. If it persists, check `overlayctl doctor` and the journal.";
    NotReady "NOT_READY" TIMED_OUT "The host did not become ready in time."
        "`overlayctl status` names what is missing.";
    NotMember "NOT_MEMBER" NOT_MEMBER "This host is not a member of a cluster yet."
        "Create a cluster with `overlayctl init`, or join one with `overlayctl join`.";
    AlreadyMember "ALREADY_MEMBER" CONFLICT "This host is already a member of a cluster."
        "Run `overlayctl leave` first. If the configuration file makes it a member, edit the file instead.";
    NotIssuer "NOT_ISSUER" PERMISSION "This host does not hold the authority's key."
        "Run the command on an issuer. `overlayctl cert list` shows which hosts are issuers.";
    Token "TOKEN" USAGE "The text is not a token, or is incomplete."
        "Copy it again, from `OVL1-` to the end, or create a new one with `overlayctl invite`.";
    JoinRefused "JOIN_REFUSED" CONFLICT "The issuer recognised the token but refused the host."
        "The message gives the reason. `overlayctl token list` on the issuer shows the token.";
    JoinTimeout "JOIN_TIMEOUT" TIMED_OUT "The issuer named in the token did not answer."
        "Check that overlayd runs there, that the token has not been withdrawn, and that UDP gets through.";
    Passphrase "PASSPHRASE" PERMISSION "The passphrase is wrong, or the export was modified."
        "Use the passphrase that the export was created with.";
    Busy "BUSY" FAILED "The daemon has reached its limit of connections or tasks."
        "Close other watchers and try again.";
    Lagged "LAGGED" FAILED "The client read events too slowly, so some were lost and the stream was closed."
        "Start the stream again and read faster.";
    Unsupported "UNSUPPORTED" FAILED "This daemon or kernel does not support the request."
        "The message names what is missing.";
    Namespace "NAMESPACE" FAILED "A change in a container's network namespace failed and was undone."
        "The message quotes the command that failed.";
    Io "IO" FAILED "A file could not be read or written."
        "The message names the file and the system error.";
    Internal "INTERNAL" FAILED "The daemon reached a state that should be impossible."
        "Please report it, with the last few minutes of the journal.";
    Denied "DENIED" DENIED "The policy forbids the packet."
        "`overlayctl trace FROM TO --why-not` shows the deciding rule and what would allow the packet.";
    NoRoute "NO_ROUTE" NO_ROUTE "No host owns the destination."
        "`overlayctl route why` shows who claims it and why the claim was refused.";
    PathDown "PATH_DOWN" PATH_DOWN "The owner of the destination does not answer."
        "Run `overlayctl peer show NAME` and `overlayctl doctor --peer NAME`.";
    TooBig "TOO_BIG" TOO_BIG "The packet is too big for the path and may not be fragmented."
        "`overlayctl peer show NAME` shows the inner MTU.";
    AntiSpoof "ANTI_SPOOF" ANTI_SPOOF "The sender does not own the source address."
        "`overlayctl route get SOURCE` shows who does.";
    Capability "CAPABILITY" PERMISSION "The daemon lacks a capability it needs."
        "Start it through systemd, or give it CAP_NET_ADMIN and CAP_NET_RAW.";
    TunMissing "TUN_MISSING" FAILED "/dev/net/tun is missing or cannot be opened."
        "Run `modprobe tun`. In a container, pass `/dev/net/tun` through.";
    TunInUse "TUN_IN_USE" CONFLICT "Another program uses the TUN device."
        "Stop the other program or set `overlay.interface`.";
    PortInUse "PORT_IN_USE" CONFLICT "Another program uses the UDP port."
        "Stop the other program or set `overlay.listen_port`.";
    SocketInUse "SOCKET_IN_USE" CONFLICT "Another daemon answers on the control socket."
        "Stop the other daemon or set `paths.socket`.";
    AlreadyRunning "ALREADY_RUNNING" CONFLICT "Another daemon has locked this state or runtime directory."
        "Stop the other daemon, or set different `[paths]`.";
    Identity "IDENTITY" FAILED "The identity key is missing, unreadable or does not match the configuration."
        "Create one with `overlayctl key generate --out FILE`. It must have mode 0600 and belong to the daemon's user.";
    StateNewer "STATE_NEWER" FAILED "A newer release wrote this state file, so it was left untouched."
        "Run the newer release again. Do not remove `membership.*` or `issuer.*`, or you lose the membership and the \
         authority.";
    StateDamaged "STATE_DAMAGED" FAILED "Every copy of a state file is damaged."
        "Read [State files](state-files.md) first if this is the only issuer. Move both copies away, then join again \
         (`membership.*`) or run `overlayctl ca import` on a member (`issuer.*`). Never restore old issuer files: they \
         would assign subnets twice.";
    StateForeign "STATE_FOREIGN" FAILED "The state directory, or a file in it, does not belong to the daemon's user \
        alone."
        "Check what others may have put there, then run the command in the message.";
    HostNetwork "HOST_NETWORK" CONFLICT "The pool overlaps a network that this host uses."
        "For `init`, choose another `--pool`. For `join`, renumber or remove that network and retry with the same \
         token. Use `--force` if nothing there needs to reach this host.";
    KernelTunnel "KERNEL_TUNNEL" CONFLICT "A kernel tunnel device would intercept the overlay's GRE or IPIP packets."
        "Remove that device, or use WireGuard.";
    Plumbing "PLUMBING" FAILED "A route, rule, link or firewall entry could not be installed."
        "The message names the object and the kernel's error. `overlayctl doctor` checks the rest.";
    Clock "CLOCK" FAILED "The clock is too far off to validate signed records."
        "Run `timedatectl set-ntp true`. This affects only a start without saved state, and `service add`, `set` and \
         `rm`.";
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
