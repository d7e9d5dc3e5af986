//! A device's connections across moves, restarts and take-overs.

use anyhow::Result;
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{Pings, ip};
use overlay_tests::Laptop;
use std::fs;
use std::time::{Duration, Instant};

use super::{eventually, on_site, talk};

const CONTACTS: &str = "/var/lib/overlay/devices.json";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn connection_outlasts_roaming_and_restarts() -> Result<()> {
    on_site("dvm", |site| {
        let server = site.serve("h2", "shop")?;
        let laptop = site.connect("laptop --network shop")?;
        let mut open = talk(site.home(), server.v4())?;

        // The router gets another public address, and the laptop another port.
        let router = site.lab.router("home")?;
        ip(&format!("-n {} route add 192.0.2.77 dev home", site.lab.switch().namespace()))?;
        ip(&format!("-n {router} address add 192.0.2.77 dev wan"))?;
        ip(&format!("-n {router} address del {}/32 dev wan", site.lab.host("home")?.underlay_v4()))?;
        laptop.wg(&["set", "wg0", "listen-port", "51999"])?;
        open.exchange(MAX_WAIT)?;

        let contacts = site.lab.host("h1")?.path(CONTACTS);
        eventually("the new endpoint on disk", || Ok(fs::read_to_string(&contacts)?.contains("192.0.2.77:")))?;

        site.lab.stop_daemon("h1")?;
        site.lab.start_daemon("h1")?;
        let started = Instant::now();
        site.await_state("h1", "laptop", "connected")?;
        timing::within("the handshake after a restart", Duration::from_secs(1), started.elapsed());
        open.exchange(MAX_WAIT)?;

        // The laptop forgets its endpoint, so only the host can start the next handshake.
        let host_key = Laptop::setting(&laptop.file, "PublicKey")?;
        site.lab.kill_daemon("h1")?;
        laptop.wg(&["set", "wg0", "peer", host_key, "remove"])?;
        laptop.wg(&["set", "wg0", "peer", host_key, "allowed-ips", "10.42.0.0/16"])?;
        site.lab.start_daemon("h1")?;
        talk(site.home(), server.v4())?;

        let file = laptop.file.clone();
        drop(laptop);
        site.lab.stop_daemon("h1")?;
        site.lab.start_daemon("h1")?;
        let asleep = site.device("h1", "laptop")?;
        assert!(asleep["state"] == "idle" && asleep["last_seen"].is_string(), "{asleep}");

        site.lab.stop_daemon("h1")?;
        fs::write(&contacts, "{")?;
        fs::remove_dir_all(contacts.with_file_name("held"))?;
        site.lab.start_daemon("h1")?;
        let _laptop = Laptop::up(site.home(), &file)?;
        talk(site.home(), server.v4()).map(drop)
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn take_over_loses_no_packet() -> Result<()> {
    on_site("dvt", |site| {
        let server = site.serve("h2", "shop")?;
        site.ctl("h1", "device add asleep")?;
        let laptop = site.connect("laptop --network shop")?;
        let mut open = talk(site.home(), server.v4())?;

        let mut pings = Pings::start(&laptop.view, "-i 0.01 -W 30", &server.v4().ip().to_string())?;
        for _ in 0..2 {
            pings.wait_for_more(20)?;
            site.lab.take_over("h1")?;
            open.exchange(MAX_WAIT)?;
        }
        pings.wait_for_more(100)?;

        let report = pings.stop()?;
        assert!(report.is_lossless(), "lost {:?} of {}", report.lost, report.sent);
        site.await_state("h1", "laptop", "connected")
    })
}
