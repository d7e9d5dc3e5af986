//! Follows the guides as a reader does. Each walk-through begins on fresh machines, and runs the blocks of its pages in order.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::Lan;
use overlay_tests::page::{Block, Page};
use std::time::Duration;

use crate::fresh_hosts::Reader;
use crate::guides::coverage::Elsewhere;

/// A page, and the sections of it to follow; all if none is named.
type Part = (&'static str, &'static [&'static str]);

const INSTALL: &str = "docs/guide/install.md";
/// Most guides use its project.
const COMPOSE: Part = ("docs/guide/compose.md", &[]);
/// This page needs the machines on one Ethernet segment.
const PUBLIC_ADDRESSES: &str = "docs/guide/public-addresses.md";

const PACKAGE: &str = "apt-get -y install /home/admin/*.deb";

/// An office LAN on h2.
const OFFICE_LAN: &str = "
ip link add office0 up type veth peer name office1
ip link set office1 up
ip address add 192.168.7.1/24 dev office0";

/// A web server that says whom it sees.
const WHO: &str = r#"
mkdir -p /srv/www/cgi-bin
printf '#!/bin/sh\necho; echo $REMOTE_ADDR\n' >/srv/www/cgi-bin/who
chmod +x /srv/www/cgi-bin/who
systemd-run busybox httpd -f -p 0.0.0.0:8000 -h /srv/www"#;

/// One way through the manual.
pub(crate) struct Walk {
    /// Whether it continues from README's quick start for Docker.
    continues: bool,
    /// Scripts for what the pages take for granted, each with its machine.
    given: &'static [(&'static str, &'static str)],
    parts: &'static [Part],
    /// The problems with which its hosts may end.
    problems: &'static [&'static str],
}

const AFTER_QUICK_START: Walk = Walk { continues: true, given: &[], parts: &[], problems: &[] };
/// The path that the manual's index recommends.
pub(crate) const SIX_GUIDES: Walk = Walk {
    parts: &[
        COMPOSE,
        ("docs/guide/sites.md", &[]),
        ("docs/guide/devices.md", &[]),
        ("docs/guide/policy.md", &[]),
        ("docs/guide/changes.md", &[]),
        ("docs/guide/upgrade.md", &[]),
    ],
    ..AFTER_QUICK_START
};
/// Without `setup`, nothing opens Docker's forward chain.
const BY_HAND: Walk =
    Walk { continues: false, given: &[("h1", PACKAGE), ("h2", PACKAGE)], parts: &[], problems: &["FORWARD_DROPPED"] };

/// Makes a test of each walk-through, and lists them all, so that none can count as run without being run.
macro_rules! walks {
    ($($test:ident: $lab:literal, $walk:expr;)*) => {
        pub(crate) const WALKS: &[Walk] = &[$($walk),*];
        $(
            #[test]
            #[ignore = "needs the lab: cargo lab test"]
            fn $test() -> Result<()> {
                const WALK: Walk = $walk;
                WALK.follow($lab)
            }
        )*
    };
}

walks! {
    path_from_the_quick_start_works_as_written: "gp", SIX_GUIDES;
    services_and_the_mesh_work_as_written: "gs", Walk {
        parts: &[
            COMPOSE,
            ("docs/guide/networks.md", &[]),
            ("docs/guide/services.md", &[]),
            ("docs/guide/mesh.md", &[]),
            ("docs/guide/containers.md", &[]),
        ],
        // h2 ends without its containers and its plugin, and is switched off after h1.
        problems: &["FORWARD_DROPPED", "INSTANCE_WITHOUT_CONTAINER", "SITE_UNSERVED", "MESH_UNSERVED"],
        ..AFTER_QUICK_START
    };
    other_networks_work_as_written: "gn", Walk {
        given: &[("h1", "apt-get -y install wireguard-tools"), ("h2", OFFICE_LAN), ("office", "wireguard-go wg0")],
        parts: &[COMPOSE, ("docs/guide/other-networks.md", &[]), ("docs/guide/encryption.md", &[])],
        ..AFTER_QUICK_START
    };
    edge_addresses_work_as_written: "ge", Walk {
        given: &[("office", WHO)],
        parts: &[COMPOSE, (PUBLIC_ADDRESSES, &[])],
        ..AFTER_QUICK_START
    };
    operations_work_as_written: "go", Walk {
        parts: &[
            COMPOSE,
            ("docs/guide/monitoring.md", &[]),
            ("docs/guide/troubleshooting.md", &[]),
            ("docs/guide/operations.md", &[]),
            ("docs/guide/firewalls.md", &[]),
        ],
        // The authority knows only the address of h2, which has left.
        problems: &["SITE_KEYS_REPLACED", "SITE_CERTIFICATE"],
        ..AFTER_QUICK_START
    };
    setup_works_as_written: "gi", Walk {
        continues: false,
        given: &[("h1", PACKAGE), ("h3", PACKAGE)],
        parts: &[(INSTALL, &["Set up the hosts", "Join with a token", "Cloud hosts"])],
        problems: &[],
    };
    installing_by_hand_works_as_written: "gh", Walk {
        parts: &[(INSTALL, &["Install by hand"])],
        ..BY_HAND
    };
    members_in_files_work_as_written: "gm", Walk {
        parts: &[("docs/reference/membership.md", &["A cluster without an authority"])],
        ..BY_HAND
    };
}

impl Walk {
    /// The blocks that it follows, in order.
    pub(crate) fn blocks(&self, elsewhere: &Elsewhere) -> Result<Vec<Block>> {
        let mut blocks = Vec::new();
        for (page, sections) in self.parts {
            let mut found = Page::load(page)?.blocks;
            for section in *sections {
                ensure!(found.iter().any(|block| block.section == *section), "{page} has no block under {section:?}");
            }
            found.retain(|block| sections.is_empty() || sections.contains(&block.section.as_str()));
            blocks.extend(found.into_iter().filter(|block| !elsewhere.lists(block)));
        }
        Ok(blocks)
    }

    fn follow(&self, lab: &str) -> Result<()> {
        let reader = if self.continues { Reader::after_quick_start(lab)? } else { Reader::start(lab)? };
        let Some(mut reader) = reader else { return Ok(()) };
        reader.lab().expect_problems(self.problems);
        if self.parts.iter().any(|(page, _)| *page == PUBLIC_ADDRESSES) {
            Lan::new(reader.lab())?;
        }
        for (machine, script) in self.given {
            reader.machine(machine).sh(script)?;
        }

        for block in self.blocks(&Elsewhere::load()?)? {
            reader.follow(&block).with_context(|| format!("the block at {}:{}", block.page, block.line))?;
        }
        Ok(())
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn command_that_ends_otherwise_than_the_page_says_fails() -> Result<()> {
    let Some(mut reader) = Reader::start("gc")? else { return Ok(()) };
    let mut passes = |command, exit_code, shown| reader.run("h1", command, exit_code, shown, Duration::ZERO).is_ok();

    assert!(passes("sudo hostname", 0, "h1"));
    assert!(!passes("sudo hostname", 0, "h2"));
    assert!(!passes("sudo hostname", 20, ""));
    assert!(!passes("sudo no-such-command | cat", 0, ""));
    Ok(())
}
