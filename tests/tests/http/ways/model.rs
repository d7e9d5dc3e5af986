//! The callers, ways and guards, and what the manual says about each combination.
//!
//! A feature that adds a way in or a guard adds its variant here, its line in the model, and its set-up in `cluster.rs`.

macro_rules! rows {
    ($(#[$doc:meta])* $name:ident { $($(#[$about:meta])* $row:ident,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum $name { $($(#[$about])* $row,)+ }

        impl $name {
            pub(super) const ALL: &[Self] = &[$(Self::$row,)+];

            pub(super) fn name(self) -> String {
                format!("{self:?}").to_lowercase()
            }
        }
    };
}

rows! {
    /// The servers are on h1, and the proxies on h1 and h3. "Near" is on h1, and "far" on h2.
    Caller {
        Near,
        Far,
        /// In another network.
        NearApart,
        FarApart,
        /// In an internal network.
        NearInternal,
        FarInternal,
        /// A rule keeps it from the hosts' Ethernet segment.
        NearBarred,
        FarBarred,
        /// In that other network, and in the one of [`Guard::Network`] from before h1 had a block in it.
        TwoNetworks,
        OwnHost,
        OtherHost,
        OwnProxy,
        OtherProxy,
        Outside,
        /// A WireGuard peer of h1, which the last rule allows everything.
        Foreign,
        /// The same at h2, which announces its network.
        Announced,
        /// A device of the network `default`.
        NearDevice,
        /// The same, and a rule allows it the network of [`Guard::Network`].
        FarDevice,
        /// A device of another network.
        DeviceApart,
    }
}

rows! {
    /// The address that is called.
    Way {
        Address,
        Name,
        Service,
        Mesh,
        PublishedOnSegment,
        PublishedInOverlay,
        Public,
        SiteAtPublic,
        SiteOnSegment,
        SiteOnSecondHost,
        SiteOnUnderlay,
        SiteAtHostInOverlay,
        SiteAtProxy,
    }
}

rows! {
    /// Each has a server of its own.
    Guard {
        None,
        /// The server is in a network of its own.
        Network,
        /// A rule refuses everybody, by the server's address.
        ToAddress,
        /// The same by its service, whose instance has only the IPv4 address.
        ToService,
        /// A rule refuses the containers, by their label.
        FromLabel,
        /// The same by a service of theirs.
        FromService,
        /// The same by their compose project.
        FromProject,
        /// Everybody may reach every domain, and nothing else at the server's addresses.
        OnlyDomains,
        /// A rule about requests refuses the path.
        DeniedRequest,
        /// Such a rule refuses another path.
        AllowedRequest,
        /// The site admits only the hosts' networks.
        Sources,
        /// The site refuses the pool.
        DenySources,
        /// The site is private.
        Private,
    }
}

rows! {
    /// The address family.
    Family { V4, V6, }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Case {
    pub(super) caller: Caller,
    pub(super) way: Way,
    pub(super) guard: Guard,
    pub(super) family: Family,
}

impl Caller {
    /// The host that it is on, or comes to.
    pub(super) fn host(self) -> &'static str {
        match self {
            Self::Far | Self::FarApart | Self::FarInternal | Self::FarBarred | Self::TwoNetworks | Self::OtherHost => {
                "h2"
            }
            Self::Announced | Self::FarDevice => "h2",
            Self::OtherProxy => "h3",
            _ => "h1",
        }
    }

    /// Whether it is a container with the label and the service that rules refuse.
    pub(super) fn is_guest(self) -> bool {
        self <= Self::TwoNetworks
    }

    pub(super) fn is_barred(self) -> bool {
        matches!(self, Self::NearBarred | Self::FarBarred)
    }

    pub(super) fn is_foreign(self) -> bool {
        matches!(self, Self::Foreign | Self::Announced)
    }

    pub(super) fn is_device(self) -> bool {
        self >= Self::NearDevice
    }

    /// The network from which it calls, if it is a container or a device.
    pub(super) fn network(self) -> Option<&'static str> {
        match self {
            Self::NearApart | Self::FarApart | Self::TwoNetworks | Self::DeviceApart => Some("apart"),
            Self::NearInternal | Self::FarInternal => Some("closed"),
            Self::OwnHost | Self::OtherHost | Self::Outside | Self::Foreign | Self::Announced => None,
            _ => Some("default"),
        }
    }
}

impl Way {
    pub(super) fn is_site(self) -> bool {
        self >= Self::SiteAtPublic
    }

    fn is_on_segment(self) -> bool {
        matches!(
            self,
            Self::PublishedOnSegment | Self::Public | Self::SiteAtPublic | Self::SiteOnSegment | Self::SiteOnSecondHost
        )
    }

    fn is_in_overlay(self) -> bool {
        !self.is_on_segment() && self != Self::SiteOnUnderlay
    }
}

impl Guard {
    pub(super) fn network(self) -> &'static str {
        if self == Self::Network { "back" } else { "default" }
    }
}

impl Case {
    /// Every meaningful combination.
    pub(super) fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for &caller in Caller::ALL {
            for &way in Way::ALL {
                for &guard in Guard::ALL {
                    all.extend(Family::ALL.iter().map(|&family| Self { caller, way, guard, family }));
                }
            }
        }
        all.retain(|case| case.is_meaningful());
        all
    }

    fn is_meaningful(self) -> bool {
        let has_guard =
            self.way.is_site() || !matches!(self.guard, Guard::Sources | Guard::DenySources | Guard::Private);
        let has_way = match self.caller {
            // Beside its tunnel, a foreign peer is an outside machine. Neither has the overlay's DNS.
            Caller::Foreign => self.way.is_in_overlay() && self.way != Way::Name,
            Caller::Outside => self.way != Way::Name,
            spoke if spoke >= Caller::Announced => self.way.is_in_overlay(),
            _ => true,
        };
        has_guard && has_way
    }

    /// Whether the request reaches the server.
    pub(super) fn arrives(self) -> bool {
        self.is_way_open() && self.passes_guard()
    }

    fn is_way_open(self) -> bool {
        let Self { caller, way, guard, .. } = self;
        let is_internal = caller.network() == Some("closed");
        let is_in = |network| {
            caller.network().is_none_or(|own| own == network) || caller == Caller::TwoNetworks && network == "back"
        };
        match way {
            _ if caller == Caller::Outside => !way.is_in_overlay(),
            Way::PublishedInOverlay | Way::SiteAtHostInOverlay if caller.is_device() => false,
            _ if caller.is_device() => is_in(guard.network()) || caller == Caller::FarDevice,
            // The caller's own host translates it before any default.
            Way::PublishedOnSegment if caller.host() == "h1" => !caller.is_barred(),
            _ if is_internal && (way.is_site() || !way.is_in_overlay()) => false,
            // A rule about a service's address matches nothing.
            Way::Public => true,

            _ if caller.is_barred() && way.is_on_segment() => false,
            Way::Service | Way::Mesh if caller == Caller::Foreign => false,
            Way::Address | Way::Name | Way::Service | Way::Mesh => is_in(guard.network()) || self.has_rule_for_proxy(),
            Way::SiteAtProxy => is_in("default"),
            _ => true,
        }
    }

    /// A proxy may call the instances of its sites in any network.
    fn has_rule_for_proxy(self) -> bool {
        matches!(self.caller, Caller::OwnProxy | Caller::OtherProxy)
    }

    fn passes_guard(self) -> bool {
        let Self { caller, way, guard, .. } = self;
        let comes_by_tunnel = caller.host() != "h1" || caller == Caller::Foreign;
        // A container's call to another host's own address goes through the tunnel.
        let is_carried = way == Way::PublishedOnSegment && caller.is_guest();
        let is_seen = match way {
            Way::PublishedOnSegment => !comes_by_tunnel || is_carried,
            _ => !way.is_site(),
        };
        let has_overlay_source = caller.network().is_some() || way.is_in_overlay();
        match guard {
            Guard::None | Guard::Network => true,
            Guard::ToAddress | Guard::OnlyDomains | Guard::ToService | Guard::DeniedRequest => false,
            Guard::FromLabel | Guard::FromService | Guard::FromProject => !(caller.is_guest() && is_seen),
            // No proxy could check the requests on this way.
            Guard::AllowedRequest => !((way == Way::PublishedInOverlay || is_carried) && comes_by_tunnel),
            Guard::Private => way == Way::SiteAtProxy,
            Guard::Sources => !has_overlay_source,
            Guard::DenySources => !has_overlay_source || caller.is_foreign(),
        }
    }
}
