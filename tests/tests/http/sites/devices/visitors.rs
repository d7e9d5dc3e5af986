//! Lists of visitors, the guards that labels leave behind, and the proxy's move to another host.

use super::*;

const NO_SITE: (u16, &str) = (404, "no_site");
const PLAIN: &str = "--hosts h2 --set certificate=none";

fn await_at(view: &View, address: &str, request: &str, verdict: (u16, &str)) -> Result<()> {
    await_success(&format!("{verdict:?} for {request} at {address}"), || {
        let response = connect(view, address, 80)?.ask(&format!("GET {request}"), &[])?;
        ensure!(response.verdict() == verdict, "{:?}", response.verdict());
        Ok(())
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn list_is_all_that_a_visitor_needs_and_opens_nothing_else() -> Result<()> {
    if !Laptop::can_use("sites") {
        return Ok(());
    }
    let scene = Scene::start("svi")?;
    let lab = scene.lab();
    scene.ctl("h1", "proxy add edge --hosts h2")?;
    lab.start_proxy("h2", &[])?;
    let laptop = scene.add_laptop()?;
    let _server = Backend::start(lab.view("h2")?.namespace(), "127.0.0.1:81".parse()?, "own".to_owned())?;
    let lan = lab.view("h3")?;
    let lan_address = lab.host("h3")?.underlay_v4();
    let outside = lab.host("h2")?.underlay_v4().to_string();

    let list = format!(r#"visitors=["device:laptop","net:shop","{lan_address}"]"#);
    scene.ctl("h1", &format!("site add books.test --to books {PLAIN} --set {list}"))?;
    scene.ctl("h1", &format!("site add own.test --to http://localhost:81 {PLAIN} --set visitors=devices"))?;
    scene.ctl("h1", &format!("site add private.test --to books {PLAIN} --set private=true"))?;
    scene.ctl("h1", &format!("site add public.test --to books {PLAIN}"))?;

    await_success("the name in the tunnel", || laptop.resolve("own.test").map(drop))?;
    let proxy = laptop.resolve("own.test")?.to_string();
    let entrance =
        lab.control("h2")?.call(call::site::Show { name: "books.test".to_owned() })?.entrances[0].to_string();
    let [shop, books] = &scene.containers[..] else { unreachable!("the scene has two") };
    for (view, address, traced, name, verdict) in [
        (&laptop.view, &proxy, "device:laptop", "books.test", SERVED),
        (&laptop.view, &proxy, "device:laptop", "own.test", SERVED),
        (&laptop.view, &proxy, "device:laptop", "private.test", DENIED),
        (&lan, &outside, "device:laptop", "public.test", SERVED),
        (&lan, &outside, &lan_address.to_string(), "books.test", SERVED),
        (&lan, &outside, &lan_address.to_string(), "own.test", NO_SITE),
        (&lab.view("h2")?, &outside, "h2", "private.test", NO_SITE),
        (shop, &entrance, "shop-1", "books.test", SERVED),
        (shop, &entrance, "shop-1", "own.test", NO_SITE),
        (shop, &entrance, "shop-1", "private.test", NO_SITE),
        (books, &entrance, "books-1", "books.test", NO_SITE),
    ] {
        await_at(view, address, name, verdict)?;
        let words = if verdict == SERVED { "\npasses" } else { "\ndenied" };
        scene.await_output("h2", &format!("trace {traced} http://{name}/"), &[words])?;
    }
    ensure!(connect(&laptop.view, &scene.servers[1].address.ip().to_string(), 80).is_err(), "the backend is open");

    // A wider site gets the outsiders of a private one, and none of a list's.
    scene.ctl("h1", &format!("site add * --to shop {PLAIN}"))?;
    await_at(&lan, &outside, "private.test", SERVED)?;
    await_at(&lan, &outside, "own.test", NO_SITE)?;
    scene.await_output(
        "h2",
        &format!("trace {lan_address} http://private.test/"),
        &["* gets the request", "\npasses"],
    )?;

    scene.apply("deny any from device:laptop to service:books\ndeny tcp from net:shop to service:books")?;
    for (view, address, traced) in [(&laptop.view, &proxy, "device:laptop"), (shop, &entrance, "shop-1")] {
        await_at(view, address, "books.test", DENIED)?;
        scene.await_output("h2", &format!("trace {traced} http://books.test/"), &["\ndenied"])?;
    }
    await_at(&laptop.view, &proxy, "own.test", SERVED)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn guards_add_up_and_requests_agree_with_trace_and_exposure() -> Result<()> {
    if !Laptop::can_use("sites") {
        return Ok(());
    }
    let scene = Scene::start("sga")?;
    let lab = scene.lab();
    scene.ctl("h1", "proxy add edge --hosts h2")?;
    lab.start_proxy("h2", &[])?;
    let laptop = scene.add_laptop()?;
    let (lan, lan_address) = (lab.view("h3")?, lab.host("h3")?.underlay_v4().to_string());
    let outside = lab.host("h2")?.underlay_v4().to_string();
    let agree = |view: &View, address: &str, traced: &str, request: &str, verdict| {
        await_at(view, address, request, verdict)?;
        let words = if verdict == SERVED { "\npasses" } else { "\ndenied" };
        scene.await_output("h2", &format!("trace {traced} http://{request}"), &[words])
    };

    scene.ctl("h1", "site allow *.home.test --hosts h2 --set visitors=devices,198.51.100.0/24")?;
    assert!(scene.ctl("h1", &format!("site add nas.home.test --to books {PLAIN}"))?.contains("has the guards of"));
    scene.ctl("h1", &format!("site add open.home.test --to books {PLAIN} --set inherit=false"))?;
    scene.ctl(
        "h1",
        &format!(r#"site add vault.test --to books {PLAIN} --set rule=[{{path="/admin",visitors="devices"}}]"#),
    )?;
    await_success("the name in the tunnel", || laptop.resolve("vault.test").map(drop))?;
    let proxy = laptop.resolve("vault.test")?.to_string();
    for (request, from_lan) in [("nas.home.test/", NO_SITE), ("vault.test/", SERVED), ("vault.test/admin", DENIED)] {
        agree(&lan, &outside, &lan_address, request, from_lan)?;
        agree(&laptop.view, &proxy, "device:laptop", request, SERVED)?;
    }
    agree(&lan, &outside, &lan_address, "open.home.test/", SERVED)?;

    for command in ["site disallow *.home.test", "site add vault.test --to shop"] {
        let refusal = format!("{:#}", scene.ctl("h1", command).unwrap_err());
        assert!(refusal.contains("--unset visitors"), "{refusal}");
    }

    // A proxy in front passes every list of addresses.
    let trust = "proxy set edge --set trusted=203.0.113.0/24";
    assert!(!scene.ctl("h1", "exposure --from 203.0.113.9")?.contains("nas.home.test"));
    assert!(scene.ctl("h1", &format!("--refuse-opening {trust}")).is_err());
    scene.ctl("h1", trust)?;
    scene.await_output("h1", "exposure --from 203.0.113.9", &["nas.home.test"])?;

    // A rule to the proxy does not open a private site, whose server is in another network.
    let [shop, _] = &scene.containers[..] else { unreachable!("the scene has two") };
    scene.ctl("h1", &format!("site add private.test --to books {PLAIN} --set private=true"))?;
    let to_proxy = "allow tcp from net:shop to proxy=edge";
    scene.apply(to_proxy)?;
    agree(shop, &proxy, "shop-1", "private.test/", DENIED)?;
    scene.apply(&format!("{to_proxy}\nallow tcp from net:shop to service:books"))?;
    agree(shop, &proxy, "shop-1", "private.test/", SERVED)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn guard_of_a_stopped_container_and_the_local_authority_move_with_the_proxy() -> Result<()> {
    if !Laptop::can_use("sites") {
        return Ok(());
    }
    let scene = Scene::start("skg")?;
    let lab = scene.lab();
    scene.ctl("h1", "proxy add edge --hosts h2 --set local_domains=home")?;
    lab.start_proxy("h2", &[])?;
    scene.ctl("h1", &format!("site allow a.test {PLAIN}"))?;
    scene.ctl(
        "h2",
        &format!("instance add wiki {} --id wiki --site host=a.test --site private=true", scene.servers[0].address),
    )?;
    scene.await_output("h1", "--json site show a.test", &["is_private"])?;
    scene.ctl("h1", &format!("site add a.test --to books {PLAIN}"))?;
    scene.ctl("h2", "instance rm wiki")?;
    scene.await_output("h1", "status", &["a.test keeps `private` of wiki on h2"])?;
    scene.await_output("h1", "proxy ca --local", &["BEGIN CERTIFICATE"])?;
    let root = scene.ctl("h1", "proxy ca --local")?;

    // h3 has never seen the container.
    lab.start_daemon("h3")?;
    scene.cluster.join("h3", "h1")?;
    std::thread::scope(|scope| {
        let moving = scope.spawn(|| lab.ctl_ok("h1", &["proxy", "set", "edge", "--hosts", "h3"]));
        scene.await_output("h3", "proxy list", &["h3"])?;
        lab.start_proxy("h3", &[])?;
        moving.join().expect("it does not panic")
    })?;
    ensure!(!scene.ctl("h1", "proxy list")?.contains("h2"));
    assert_eq!(scene.ctl("h1", "proxy ca --local")?, root);

    let stranger = lab.view("h1")?;
    let outside = lab.host("h3")?.underlay_v4().to_string();
    scene.await_output("h3", "status", &["a.test keeps `private`"])?;
    await_at(&stranger, &outside, "a.test", NO_SITE)?;
    scene.await_output("h3", "export", &[r#"[settings."kept-a-"#, "private = true"])?;
    scene.await_output("h1", "site forget a.test", &["removes protection from a.test: `private` of wiki on h2"])?;
    await_at(&stranger, &outside, "a.test", SERVED)
}
