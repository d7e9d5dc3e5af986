//! Rules that are made from a recording, and rules about domains. The lab's switch plays the internet.

use anyhow::Result;
use overlay_dataplane::learned::GRACE;
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::run_in;
use overlay_tests::can_use;
use overlay_tests::page::{Block, Step, output};
use overlay_tests::sites::Helper;
use tempfile::TempDir;

use super::{Driver, FILES, Hosts, LIMIT, sh, start, until};

const GUIDE: &str = "docs/guide/lock-down.md";
const CLIENT: &str = "python3 /work/client.py";
const CURL: &str = "curl -fsS -m 2 -o /dev/null";
/// What a scan may find: the two connections of the project.
const OPEN: [&str; 2] = ["app db 6379", "web app 8080"];

struct World {
    internet: Helper,
    _files: TempDir,
    hosts: Hosts,
}

fn start_world(subject: &str) -> Result<Option<World>> {
    let tools = [("command -v curl", "curl"), ("ls /usr/share/python-wheels/pip-*", "python3-venv")];
    if !can_use(subject, &tools) {
        return Ok(None);
    }
    let Some(hosts) = start(subject)? else { return Ok(None) };

    let (switch, files) = (hosts.lab.switch(), tempfile::tempdir()?);
    let script = format!(
        "ip link set lo up; cd {}; {FILES}/firewall/publish
         for range in 198.18.0.0/15 2001:db8:f::/48 192.168.7.7 169.254.7.7; do ip route add local $range dev lo; done",
        files.path().display()
    );
    run_in(&switch, &["sh", "-ec", &script])?;
    let program = format!("{FILES}/firewall/internet.py");
    let internet = Helper::spawn(&switch, &["/usr/bin/python3", &program], files.path().join("log"))?;
    for machine in &hosts.machines {
        sh(machine, "echo nameserver 198.18.0.53 >/etc/resolv.conf");
        until(machine, &format!("{CURL} http://www.example"));
    }
    Ok(Some(World { internet, _files: files, hosts }))
}

/// Runs a block of the guide, and returns its output. It fails unless that is what the page shows.
fn from_guide(machine: &Machine, start: &str) -> String {
    let mut outputs = Vec::new();
    for step in Block::find(GUIDE, start).unwrap().steps().unwrap() {
        let Step::Run { command, prints, .. } = step else { continue };
        let printed = sh(machine, &format!("cd /srv\n{}", command.trim_start_matches("sudo ")));
        assert!(output::matches(&prints, &printed), "{command} printed {printed}");
        outputs.push(printed);
    }
    outputs.join("\n")
}

fn create_shop([h1, h2]: &[Machine; 2]) {
    let up = Driver::Overlay.compose("shop", "shop") + " up -d -t 0 --force-recreate";
    sh(h1, &format!("{up} web db"));
    sh(h2, &format!("{up} app"));
    until(h1, &format!("docker exec shop-web-1 {CURL} http://app:8080/install"));
    until(h2, "docker exec shop-app-1 timeout 2 redis-cli -h db ping");
}

/// Calls the project's published port from an address of the internet.
fn visit(world: &World, from: &str) {
    let curl = ["curl", "-fsS", "-m", "2", "--interface", from, "http://192.0.2.1:8080/hello"];
    run_in(&world.hosts.lab.switch(), &curl).unwrap();
}

/// All the work of the project. Each step must succeed at the first try.
fn work(world: &World) {
    let [h1, h2] = &world.hosts.machines;
    (1..=4).for_each(|number| visit(world, &format!("198.19.1.{number}")));
    sh(h1, &format!("docker exec shop-web-1 {CURL} http://app:8080/install"));
    sh(h2, "docker exec shop-app-1 timeout 2 redis-cli -h db ping; docker exec shop-app-1 /work/install");
    for family in ["-4", "-6"] {
        sh(h2, &format!("docker exec shop-app-1 {CURL} {family} http://pay.api.example"));
    }
}

fn addresses(machine: &Machine, container: &str) -> String {
    let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}} {{.GlobalIPv6Address}}{{end}}";
    sh(machine, &format!("docker inspect -f '{format}' {container}"))
}

/// Scans the other containers, the hosts and the internet from each container, and returns what is open.
fn scan([h1, h2]: &[Machine; 2]) -> Vec<String> {
    let tiers = [("web", h1), ("app", h2), ("db", h1)];
    let mut places = Vec::from(tiers.map(|(tier, host)| (tier, addresses(host, &format!("shop-{tier}-1")))));
    places.push(("hosts", "10.42.0.1 10.42.1.1 192.0.2.2".to_owned()));
    places.push(("outside", "198.19.0.1 2001:db8:f::1 192.168.7.7".to_owned()));

    let mut open = Vec::new();
    for (from, host) in tiers {
        let others = Vec::from_iter(places.iter().filter(|(name, _)| *name != from).map(|(_, list)| list.as_str()));
        for line in sh(host, &format!("docker exec shop-{from}-1 {CLIENT} scan {}", others.join(" "))).lines() {
            let (address, port) = line.split_once(' ').unwrap();
            let (to, _) = places.iter().find(|(_, list)| list.split(' ').any(|it| it == address)).unwrap();
            open.push(format!("{from} {to} {port}"));
        }
    }
    open.sort();
    open.dedup();
    open
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn suggested_rules_let_a_project_work_and_close_all_else() -> Result<()> {
    let Some(world) = start_world("prrec")? else { return Ok(()) };
    let machines @ [h1, h2] = &world.hosts.machines;
    create_shop(machines);
    sh(h2, "! ls /var/lib/overlay | grep -e recording -e domain-names");

    from_guide(h1, "sudo overlayctl policy record");
    work(&world);
    sh(h1, &format!("! docker exec shop-web-1 {CURL} http://app:7"));
    sh(h2, "systemctl restart overlayd");
    until(h1, "overlayctl policy record");
    // A flow counts as unanswered only after a while.
    until(h1, "overlayctl policy suggest | grep 'tcp/7 '");

    from_guide(h1, "sudo overlayctl policy suggest >");
    let file = sh(h1, "cat /srv/rules.txt");
    println!("{}\n{file}", sh(h1, "overlayctl policy record"));
    let rules = Vec::from_iter(file.lines().filter(|line| !line.is_empty() && !line.starts_with('#')));
    let expected = [
        "allow tcp/80 from project:shop/app to domain:deb.example renew",
        "allow tcp/80 from project:shop/app to domain:pay.api.example renew",
        "allow tcp/80 from project:shop/app to domain:pypi.example renew",
        "allow tcp/6379 from project:shop/app to project:shop/db",
        "allow tcp/8080 from project:shop/web to project:shop/app",
        "allow tcp/80 from any to project:shop/web",
        "default deny",
    ];
    let (guards, rules): (Vec<_>, Vec<_>) = rules.into_iter().partition(|rule| rule.starts_with("deny tcp/80 from"));
    assert_eq!((guards.len(), rules), (2, expected.to_vec()), "a guard for each of the pool's families");
    assert!(file.contains("#   tcp/7 from project:shop/web to project:shop/app"));

    sh(h1, "grep -v 6379 /srv/rules.txt >/srv/short.txt");
    let tried = h1.output("overlayctl policy try /srv/short.txt")?;
    let said = String::from_utf8(tried.stdout)?;
    println!("{said}");
    assert!(tried.status.code() == Some(20) && said.contains("tcp/6379"), "{said}");
    from_guide(h1, "sudo overlayctl policy try");
    sh(h1, "overlayctl policy record --stop");

    // The shadow policy finds the job that the recording has missed.
    let nightly = format!("docker exec shop-db-1 {CURL} http://backup.example");
    println!("{}", from_guide(h1, "sudo overlayctl policy shadow rules.txt"));
    work(&world);
    let found = until(h1, &format!("{nightly}; overlayctl policy shadow >/srv/found || grep tcp/80 /srv/found"));
    println!("{}", sh(h1, "cat /srv/found"));
    assert!(found.lines().count() == 1 && found.contains("domain:backup.example"), "{found}");
    println!("{}", from_guide(h1, "sudo overlayctl policy suggest --missing"));
    work(&world);
    println!("{}", until(h1, &format!("{nightly}; overlayctl policy shadow")));
    from_guide(h1, "sudo overlayctl policy shadow --enforce");
    sh(h1, &nightly);
    visit(&world, "198.19.1.99");
    // The host's resolver is closed to a container that asks it directly.
    assert_eq!(sh(h2, &format!("docker exec shop-app-1 {CLIENT} ask secret.example 1 1 198.18.0.53")), "silence");
    assert!(!world.internet.logged().contains("secret"));

    for _ in 0..2 {
        work(&world);
        assert_eq!(scan(machines), OPEN);
        create_shop(machines);
    }

    // For one project, the rest of the policy stays.
    sh(
        h1,
        "printf 'deny tcp/25 from any to any\\ndefault members\\n' >/srv/other.txt; overlayctl policy apply /srv/other.txt",
    );
    from_guide(h1, "sudo overlayctl policy suggest --project");
    sh(h1, "overlayctl policy apply /srv/rules.txt; overlayctl policy show | grep tcp/25");
    work(&world);
    println!("{}", sh(h1, "cat /srv/rules.txt"));
    assert!(scan(machines).iter().all(|open| OPEN.contains(&open.as_str())), "{:?}", scan(machines));
    sh(h1, &format!("docker run --rm --network shop_default -v /usr:/usr:ro box {CURL} http://www.example"));

    sh(h1, "overlayctl policy rollback 0");
    assert!(scan(machines).contains(&"web db 9000".to_owned()), "the control");
    sh(h1, "overlayctl policy record --delete");
    sh(h2, "! ls /var/lib/overlay/recording.json");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn first_lookup_of_a_docker_container_gets_past_a_dead_server() -> Result<()> {
    let Some(world) = start_world("prdead")? else { return Ok(()) };
    let machines @ [h1, h2] = &world.hosts.machines;
    create_shop(machines);
    // Under a domain rule, the daemon forwards the queries instead of Docker.
    sh(
        h1,
        "printf 'allow tcp/80 from role=agent to domain:*.api.example\\ndeny any from role=agent to any\\n' >/srv/rules.txt
         overlayctl policy apply /srv/rules.txt",
    );

    // Each host has yet to learn that its first server is dead.
    for (host, program) in [(h1, "resolve-musl"), (h2, "resolve-glibc")] {
        sh(host, "docker run -d --network shop_default -v /usr:/usr:ro --label role=agent --name agent box");
        until(host, &format!("! docker exec agent {program} early.example"));
        sh(
            host,
            "nft 'table ip dead { chain out { type filter hook input priority 0; ip saddr 198.18.0.54 drop; }; }'
             printf 'nameserver 198.18.0.54\\nnameserver 198.18.0.53\\n' >/etc/resolv.conf",
        );
        until(host, "overlayctl dns status | grep 198.18.0.54");
        assert_eq!(sh(host, &format!("docker exec agent {program} 198-19-0-9.at.api.example")), "198.19.0.9");
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn sandbox_reaches_its_domains_and_finds_no_way_round() -> Result<()> {
    let Some(world) = start_world("prdom")? else { return Ok(()) };
    let machines @ [h1, h2] = &world.hosts.machines;
    create_shop(machines);
    let run = "docker run -d --network shop_default -v /usr:/usr:ro -v /srv/firewall:/work:ro --label role=agent";
    sh(h1, &format!("{run} --name agent box; {run} --name twin box"));
    sh(
        h1,
        "printf 'allow tcp/80 from role=agent to domain:*.api.example\\ndeny any from role=agent to any\\n' >/srv/rules.txt
         overlayctl policy apply /srv/rules.txt",
    );
    let inside = |command: &str| format!("docker exec agent {command}");
    until(h1, &format!("[ -z \"$({})\" ]", inside(&format!("{CLIENT} resolver early.example"))));

    for family in ["-4", "-6"] {
        sh(h1, &inside(&format!("{CURL} {family} http://pay.api.example")));
    }
    assert_eq!(sh(h1, &inside(&format!("{CLIENT} first 10000"))), "0");

    // Other names, other servers and literal addresses.
    assert!(h1.sh(&inside("resolve-musl secret.example")).is_err());
    assert_eq!(sh(h1, &inside(&format!("{CLIENT} resolver secret.example"))), "");
    assert!(!world.internet.logged().contains("secret"));
    sh(h1, &inside("resolve-musl app"));
    sh(h1, &format!("docker exec shop-web-1 {CURL} http://www.example"));

    // A single label, another class, a zone transfer, and podman's domain.
    let ask = |query: &str| sh(h1, &inside(&format!("{CLIENT} ask {query}")));
    let answers = ["secret-label", "secret.example 16 3", "secret.example 252 1", "secret.dns.podman"].map(ask);
    assert_eq!(answers, ["3 0", "2 0", "2 0", "2 0"]);
    assert!(!world.internet.logged().contains("secret"));
    assert_eq!(ask("edge.cdn.example"), "0 2", "the target of an allowed alias");

    // A failure costs as many queries as with Docker's resolver, and a slow answer is waited for.
    assert_eq!(sh(h1, &format!("docker exec shop-web-1 {CLIENT} ask fail.other.example")), "2 0");
    assert_eq!(["fail.api.example", "slow.api.example"].map(ask), ["2 0", "0 2"]);
    for (name, queries) in [("fail.other.example", 1), ("fail.api.example", 1), ("slow.api.example", 2)] {
        assert_eq!(world.internet.logged().matches(name).count(), queries, "{name}");
    }

    for (command, code, words) in [
        ("trace agent pay.api.example --port 80", 0, "rule 1"),
        ("trace agent secret.example --port 80", 20, "DNS gives no answer for secret.example; rule 2"),
        ("policy test agent domain:pay.api.example tcp/80", 0, "allow by rule 1"),
        ("policy test agent pay.api.example tcp/22", 20, "deny by rule 2"),
        ("policy test agent domain:192-168-7-7.at.api.example tcp/80", 20, "not public"),
    ] {
        let output = h1.output(&format!("overlayctl {command}"))?;
        let said = String::from_utf8_lossy(&output.stdout);
        println!("{said}");
        assert!(output.status.code() == Some(code) && said.contains(words), "{command}: {output:?}");
    }
    assert!(!world.internet.logged().contains("secret"));

    // Answers that point inwards, and those that another container got.
    let db = addresses(h1, "shop-db-1");
    let app = addresses(h2, "shop-app-1");
    let web = addresses(h1, "shop-web-1");
    let mut closed = vec!["192.168.7.7", "169.254.7.7", "10.42.0.1", "192.0.2.1"];
    closed.extend([&db, &app, &web].map(|list| list.split(' ').next().unwrap()));
    for address in &closed {
        assert_eq!(sh(h1, &inside(&format!("resolve-musl {}.at.api.example", address.replace('.', "-")))), *address);
    }
    sh(h1, "docker exec twin resolve-musl 198-19-0-2.at.api.example");
    sh(h1, &inside("resolve-musl 198-19-0-3.at.api.example"));
    let scan = inside(&format!("{CLIENT} scan {} 198.19.0.1 198.19.0.2 198.19.0.3 2001:db8:f::1", closed.join(" ")));
    // A published port is open under every policy.
    assert_eq!(sh(h1, &format!("{scan} | grep -v ' 8080'")), "198.19.0.3 80");

    let watched = sh(h1, "overlayctl flow watch --once --since 5m --from agent | grep -v 'n[0-9]*.api'");
    assert!(watched.contains("secret.example") && watched.contains("198-19-0-3.at.api.example"));
    let traced = sh(
        h1,
        &format!("{}; overlayctl trace agent 198.19.0.3 --port 80", inside("resolve-musl 198-19-0-3.at.api.example")),
    );
    println!("{traced}");
    assert!(traced.contains("198-19-0-3.at.api.example"));

    // An open connection and a learned address outlast the TTL and the daemon.
    sh(h1, &format!("docker exec -d agent {CLIENT} hold"));
    until(h1, &inside("cat /tmp/held"));
    for (last, restart) in [(4, "overlayctl upgrade"), (5, "systemctl restart overlayd")] {
        sh(h1, &inside(&format!("resolve-musl 198-19-0-{last}.at.api.example")));
        sh(h1, restart);
        until(h1, &inside(&format!("{CURL} http://198.19.0.{last}")));
    }
    sh(h1, "! journalctl -u overlayd | grep SIGKILL");
    sh(h1, &inside("touch /tmp/go"));
    until(h1, &inside("grep 200 /tmp/held"));

    // A plain endpoint asks the daemon directly.
    sh(h1, "mkdir -p /etc/netns/plain; echo nameserver 10.42.0.1 >/etc/netns/plain/resolv.conf; ip netns add plain");
    sh(h1, "overlayctl endpoint add plain --label role=agent");
    sh(h1, &format!("ip netns exec plain {CURL} http://pay.api.example"));
    assert!(h1.sh(&format!("ip netns exec plain {CURL} http://secret.example")).is_err());
    assert!(!world.internet.logged().contains("secret"));

    // Without its last `allow`, the sandbox gets no way out either.
    sh(h1, "sed -i 1d /srv/rules.txt; overlayctl policy apply /srv/rules.txt");
    assert!(h1.sh(&inside("resolve-musl secret.example")).is_err());
    assert!(!world.internet.logged().contains("secret"));
    sh(h1, &format!("docker exec shop-web-1 {CURL} http://www.example"));
    sh(h1, "sed -i '1i allow tcp/80 from role=agent to domain:a.example' /srv/rules.txt");
    sh(h1, "overlayctl policy apply /srv/rules.txt");

    sh(h1, "docker network create side; docker network connect side agent");
    until(h1, "overlayctl --json status | grep UNFILTERED_LINK");
    sh(h1, "docker network disconnect side agent");
    until(h1, "! overlayctl --json status | grep UNFILTERED_LINK");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn dns_forwarder_keeps_its_upstream_and_dockers_resolver_gets_no_rule() -> Result<()> {
    let Some(world) = start_world("prfwd")? else { return Ok(()) };
    let [h1, _] = &world.hosts.machines;
    sh(h1, "docker network create -d overlayd --ipam-driver overlayd front; overlayctl policy record 1h");
    let run = "docker run -d --network front -v /usr:/usr:ro -v /srv/firewall:/work:ro";
    sh(h1, &format!("{run} --name dns --label role=dns box; {run} --name app --label role=app box"));
    sh(h1, "echo 'default deny' >/srv/closed.txt; overlayctl policy shadow /srv/closed.txt");

    // Both reach the host's DNS server: the one by itself, and the other through Docker's resolver.
    let forward = format!("docker exec dns {CLIENT} ask www.example 1 1 198.18.0.53 | grep '^0 '");
    let call = format!("docker exec app {CURL} http://www.example");
    for suggest in ["suggest --missing", "suggest"] {
        let has_rules =
            "grep 'udp/53 from role=dns to 198.18.0.53' /srv/rules.txt && grep 'tcp/80 from role=app' /srv/rules.txt";
        until(h1, &format!("{forward}; {call}; overlayctl policy {suggest} >/srv/rules.txt; {has_rules}"));
        sh(h1, "! grep 'role=app to 198.18.0.53' /srv/rules.txt");
    }
    sh(h1, "overlayctl policy try /srv/closed.txt | grep 'role=dns .* udp/53'");

    sh(h1, "overlayctl policy try /srv/rules.txt; overlayctl policy apply /srv/rules.txt");
    until(h1, &format!("docker exec app {CLIENT} ask other.example | grep '^3 '"));
    sh(h1, &format!("{forward}; {call}"));
    Ok(())
}

/// It takes six minutes, because an answer lasts for five.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn nginx_outlasts_its_answer_under_the_suggested_rule() -> Result<()> {
    let Some(world) = start_world("prngx")? else { return Ok(()) };
    let [h1, _] = &world.hosts.machines;
    sh(h1, "docker network create -d overlayd --ipam-driver overlayd front; overlayctl policy record 1h");
    let run = "docker run -d --network front -v /usr:/usr:ro -v /srv/firewall:/work:ro";
    let call = |name: &str| format!("docker exec {name} curl -fsS -m 9 -o /dev/null http://127.0.0.1");
    for name in ["kept", "control"] {
        sh(h1, &format!("{run} --name {name} --label role={name} box /usr/sbin/nginx -e stderr -c /work/nginx.conf"));
        until(h1, &call(name));
    }

    until(h1, "overlayctl policy suggest >/srv/rules.txt; grep 'tcp/80 from role=control .* renew' /srv/rules.txt");
    sh(h1, "sed -i '/role=control/s/ renew//' /srv/rules.txt; overlayctl policy apply /srv/rules.txt");
    // A failure of the first ends the wait too, and shows below.
    h1.until(&format!("sleep 5; ! {} || ! {}", call("kept"), call("control")), GRACE + LIMIT)?;
    sh(h1, &format!("! {}; {}", call("control"), call("kept")));

    let expired = "its answer has expired: add `renew`";
    assert!(sh(h1, "overlayctl flow watch --once --since 5m --verdict denied").contains(expired));
    assert!(sh(h1, "overlayctl trace control 198.19.0.9 --port 80 || true").contains(expired));
    sh(h1, "overlayctl policy suggest --missing >/srv/more.txt; overlayctl policy apply /srv/more.txt");
    until(h1, &call("control"));
    Ok(())
}
