//! The places that a device reaches, and those that it does not.

use anyhow::Result;
use overlay_netns_harness::load::{self, Amount, Content};
use overlay_netns_harness::{ip, netns, run_in};
use overlay_tests::refusal::{Denial, POLICY_DROPS};
use overlay_tests::{Echo, udp_socket};
use std::net::{IpAddr, SocketAddr};

use super::{HOSTS, eventually, on_site, talk};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn device_reaches_its_networks_on_all_hosts_by_name_and_no_others() -> Result<()> {
    on_site("dva", |site| {
        let shops = [site.serve("h1", "shop")?, site.serve("h2", "shop")?];
        let others = [site.serve("h1", "bank")?, site.serve("h2", "bank")?, site.serve("h2", "default")?];
        let laptop = site.connect("laptop --network shop")?;

        for address in shops.iter().flat_map(|server| server.addresses()) {
            talk(site.home(), address)?;
        }
        for address in others.iter().flat_map(|server| server.addresses()) {
            site.denial().of_access(site.home(), address)?;
        }
        assert_eq!(site.device("h1", "laptop")?["state"], "connected");
        site.await_state("h2", "laptop", "remote")?;

        let serve = |service: &str, host: &str, instance: SocketAddr| {
            site.ctl("h1", &format!("service add {service} -p 80:7000"))?;
            site.ctl(host, &format!("instance add {service} {instance}"))?;
            eventually("the instance", || Ok(site.ctl("h1", "instance list")?.contains(&instance.ip().to_string())))?;
            eventually("the service's name", || Ok(laptop.resolve(service).is_ok()))?;
            anyhow::Ok(SocketAddr::new(laptop.resolve(service)?, 80))
        };
        talk(site.home(), serve("close", "h1", shops[0].v4())?)?;
        talk(site.home(), serve("far", "h2", shops[1].v4())?)?;
        site.denial().of_access(site.home(), serve("vault", "h2", others[1].v4())?)?;

        for server in [&others[1], &others[2], &shops[1]] {
            site.ctl("h2", &format!("dns name {} db", server.namespace()))?;
        }
        for name in ["db", "db.shop", "db.ctr.overlay.internal"] {
            eventually(name, || Ok(laptop.resolve(name)? == shops[1].v4().ip()))?;
        }

        let mut open = talk(site.home(), shops[1].v4())?;
        site.ctl("h1", "device set laptop --network bank")?;
        site.denial().of_exchange(&mut open)?;
        talk(site.home(), others[1].v4())?;
        assert_eq!(laptop.resolve("db")?, others[1].v4().ip());
        Ok(())
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn only_a_rule_that_names_the_device_opens_more() -> Result<()> {
    on_site("dvr", |site| {
        let servers = [site.serve("h1", "default")?, site.serve("h2", "default")?];
        let laptop = site.connect("laptop")?;
        let on_laptop = Echo::start(site.home(), SocketAddr::new(laptop.addresses[0], 7001))?;
        let h1 = site.lab.view("h1")?;
        let on_host = Echo::start(h1.namespace(), "10.42.0.1:7002".parse()?)?;

        for rules in ["default members", "allow any from any to any\ndefault open"] {
            site.apply_policy(rules)?;
            for server in &servers {
                site.denial().of_access(site.home(), server.v4())?;
                site.denial().of_access(server.namespace(), on_laptop.address())?;
            }
            site.denial().of_access(site.home(), on_host.address())?;
            site.denial().of_access(h1.namespace(), on_laptop.address())?;
        }

        site.apply_policy(
            "allow tcp/7000 from device:laptop to net:default\nallow tcp/7002 from device:laptop to host:h1\n\
             allow tcp/7001 from any to device:laptop\ndefault deny",
        )?;
        talk(site.home(), on_host.address())?;
        for server in &servers {
            talk(site.home(), server.v4())?;
            talk(server.namespace(), on_laptop.address())?;
            site.denial().of_ping(&laptop.view, server.v4().ip())?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn nobody_borrows_a_source_and_the_outside_stays_closed() -> Result<()> {
    on_site("dvf", |site| {
        let neighbour = site.serve("h1", "shop")?;
        let target = site.serve("h2", "shop")?;
        let laptop = site.connect("laptop --network shop --route 192.0.2.2")?;
        site.ctl("h1", "device add phone --network shop")?;
        site.apply_policy("allow any from device:laptop to any\ndefault members")?;
        talk(site.home(), target.v4())?;

        let receiver = udp_socket(target.namespace(), SocketAddr::new(target.v4().ip(), 9000))?;
        let phone: IpAddr = serde_json::from_value(site.device("h1", "phone")?["addresses"][0].take())?;
        for source in [neighbour.v4().ip(), phone] {
            ip(&format!("-n {} address add {source} dev wg0", site.home()))?;
            let forger = udp_socket(site.home(), SocketAddr::new(source, 0))?;
            Denial::new(&site.lab, &HOSTS, &["foreign_source"]).of_datagram(&forger, &receiver)?;
        }

        // The honest datagram takes the same path, and shows that the forged one would have arrived by now.
        let stolen = SocketAddr::new(laptop.addresses[0], 0);
        ip(&format!("-n {} address add {} dev lo", neighbour.namespace(), stolen.ip()))?;
        udp_socket(neighbour.namespace(), stolen)?.send_to(b"forged", receiver.local_addr()?)?;
        udp_socket(neighbour.namespace(), SocketAddr::new(neighbour.v4().ip(), 0))?
            .send_to(b"honest", receiver.local_addr()?)?;
        assert!(overlay_tests::refusal::received_before(&receiver, b"honest")?.is_empty());

        Denial::new(&site.lab, &HOSTS, &["transit"]).of_ping(&laptop.view, "192.0.2.2".parse()?)
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn large_transfers_and_packets_pass_both_ways() -> Result<()> {
    const BYTES: u64 = 8 << 20;

    let transfer = |from: &str, to: &str, address: IpAddr| {
        let receiver = load::Server::start(to, SocketAddr::new(address, 0))?;
        assert_eq!(load::send(from, receiver.address(), Amount::Bytes(BYTES), Content::Verified)?.bytes, BYTES);
        anyhow::Ok(())
    };
    let large_ping = |from: &netns::View, to: IpAddr| {
        let words = ["ping", "-c", "1", "-W", "1", "-s", "3000", &to.to_string()];
        eventually(&format!("a large echo from {to}"), || Ok(run_in(from, &words).is_ok()))
    };

    on_site("dvl", |site| {
        let laptop = site.connect("laptop --network shop")?;
        site.apply_policy("allow any from net:shop to device:laptop\ndefault members")?;

        for host in HOSTS {
            let server = site.serve(host, "shop")?;
            for (theirs, own) in server.addresses().into_iter().zip(&laptop.addresses) {
                talk(site.home(), theirs)?;
                transfer(site.home(), server.namespace(), theirs.ip())?;
                transfer(server.namespace(), site.home(), *own)?;
                large_ping(&laptop.view, theirs.ip())?;
                large_ping(&server.container.view, *own)?;
            }
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn expiry_and_removal_cut_open_connections() -> Result<()> {
    on_site("dvx", |site| {
        let servers = [site.serve("h1", "shop")?, site.serve("h2", "shop")?];
        site.promote_h2()?;
        let reasons = [POLICY_DROPS, &["wireguard_unknown_session"]].concat();
        let denial = Denial::new(&site.lab, &HOSTS, &reasons);

        let cuts = |act: &dyn Fn() -> Result<()>| {
            let mut open = [talk(site.home(), servers[0].v4())?, talk(site.home(), servers[1].v4())?];
            act()?;
            open.iter_mut().try_for_each(|conversation| denial.of_exchange(conversation))
        };

        let laptop = site.connect("laptop --network shop --expires 1d")?;
        cuts(&|| {
            site.ctl("h1", "device set laptop --expires 2s")?;
            site.await_state("h1", "laptop", "expired")
        })?;
        assert!(!site.has_problem("h1")?);

        site.ctl("h2", "device set laptop --expires never")?;
        cuts(&|| site.ctl("h1", "device rm laptop").map(drop))?;
        drop(laptop);

        let _laptop = site.connect("laptop --network shop")?;
        cuts(&|| {
            site.ctl("h2", "device rm laptop")?;
            site.await_reservations("h1", 0)
        })
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rule_opens_a_service_on_the_host_itself_and_removal_ends_the_flows() -> Result<()> {
    on_site("dvh", |site| {
        let laptop = site.connect("laptop")?;
        let program = Echo::start(site.lab.view("h1")?.namespace(), "10.42.0.1:7000".parse()?)?;
        let service = "10.96.0.7:80".parse()?;
        site.ctl("h1", "service add admin -p 80:7000 --vip 10.96.0.7")?;
        site.ctl("h1", &format!("instance add admin {}", program.address()))?;
        site.apply_policy("allow tcp/7000 from device:laptop to host:h1")?;
        let _open = talk(site.home(), service)?;

        let has_flow = || anyhow::Ok(site.ctl("h1", "flow list --json")?.contains(&laptop.addresses[0].to_string()));
        assert!(has_flow()?);
        site.lab.expect_problems(&["POLICY_RULE"]);
        site.ctl("h1", "device rm laptop")?;
        eventually("its flows to end", || Ok(!has_flow()?))
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn suggested_policy_keeps_the_access_of_a_device_that_was_away() -> Result<()> {
    on_site("dvs", |site| {
        let (shop, bank) = (site.serve("h2", "shop")?, site.serve("h2", "bank")?);
        let _laptop = site.connect("laptop --network shop")?;
        site.ctl("h2", &format!("endpoint label {} overlay.project=shop", shop.namespace()))?;
        site.ctl("h1", "policy record 1h")?;
        site.ctl("h1", "policy suggest --project none").expect_err("there is no such project");

        let mut rules = String::new();
        eventually("the device's rule", || {
            rules = site.ctl("h1", "policy suggest --project shop").unwrap_or_default();
            Ok(rules.contains("device:laptop"))
        })?;
        site.apply_policy(&rules)?;
        talk(site.home(), shop.v4())?;

        site.apply_policy(&site.ctl("h1", "policy suggest")?)?;
        talk(site.home(), shop.v4())?;
        site.denial().of_access(site.home(), bank.v4())
    })
}
