//! Ingresses and the Gateway API, called from a client on the nodes' segment. The conformance suite belongs to the soak.
//!
//! The first test runs before the CRDs of the Gateway API exist, and the last removes the gateway.

mod stage;

use anyhow::{Context as _, Result, ensure};
use overlay_control::api::call;
use overlay_netns_harness::kubernetes::{API_HOST, NAMESPACE, OUTSIDE_HOST, who_program};
use overlay_tests::kubernetes::client::{ask, ask_udp};
use overlay_tests::kubernetes::fixture::Fixture;
use overlay_tests::kubernetes::gateway::{
    GATEWAY_LABEL, collection, condition, create, first_ipv4, route, wait_for_reason, wait_programmed,
};
use overlay_tests::kubernetes::guide::{FROM_NGINX, GATEWAY_GUIDE, block};
use overlay_tests::kubernetes::objects::{DEPLOYMENTS, POD_PORT, PODS, SERVICE_PORT, SERVICES};
use overlay_tests::kubernetes::segment::CLIENT;
use overlay_tests::kubernetes::silence::ensure_unanswered;
use overlay_tests::kubernetes::site::{eventually, join_outside, restarts};
use serde_json::{Value, json};
use std::fs::{self, File};
use std::process::Stdio;

use crate::kubernetes::step1_installation::WEB;
use crate::kubernetes::step3_neighbours::POLICIES;
use crate::kubernetes::step3_ways_in::ensure_listed;
use stage::{GATEWAY, RIVAL, SECRETS, Stage, TCP_PORT, UDP_PORT, custom, on_stage, on_stage_for_the_last_time};

const ROUTE_POLICIES: &str = "/apis/overlay.internal/v1/namespaces/default/routepolicies";
/// The user `ann` with the password `open sesame`.
const ANN: &str = "ann:$2y$04$abcdefghijklmnopqrstuu/LVz6MZlItEy42I2juLihZ66HnQx/cy";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn before_the_crds_exist_ingresses_are_served_or_refused() {
    on_stage(|shared, stage| {
        let api = &stage.api;
        ensure!(api.get(&collection("default", "gateways")).is_err(), "the CRDs are there already");
        let mut rewritten = ingress("rewritten", "rewritten.test", "/api(/|$)(.*)");
        rewritten["metadata"]["annotations"] = json!({ "nginx.ingress.kubernetes.io/rewrite-target": "/$2" });
        let mut locked = ingress("locked", "tls.test", "/");
        locked["spec"]["tls"] = json!([{ "hosts": ["tls.test"], "secretName": "tls.test" }]);
        let mut snippet = ingress("snippet", "snippet.test", "/");
        snippet["metadata"]["annotations"] =
            json!({ "nginx.ingress.kubernetes.io/configuration-snippet": "auth_basic on;" });
        stage.issue("tls.test")?;
        for object in [rewritten, locked, snippet] {
            api.create(&ingresses("default"), &object)?;
        }
        let address_of = |name: &str| {
            let object = api.get(&format!("{}/{name}", ingresses("default")))?;
            first_ipv4(&object["status"]["loadBalancer"]["ingress"], "ip")
        };
        let address = eventually("the address of the Ingress", || address_of("rewritten"))?;

        let reply = stage.wait_for(200, address, "http://rewritten.test/api/echo/cart?id=7", &[])?;
        ensure!(reply.body.starts_with("GET /echo/cart?id=7 "), "{reply:?}");
        stage.wait_for(404, address, "http://rewritten.test/apiary", &[])?;

        stage.wait_for(200, address, "https://tls.test/", &[])?;
        let reply = stage.wait_for(308, address, "http://tls.test/cart", &[])?;
        ensure!(reply.head.contains("location: https://tls.test/cart"), "{reply:?}");
        // cert-manager's solver brings an Ingress of its own.
        let mut solver = ingress("solver", "tls.test", "/.well-known/acme-challenge/token");
        solver["metadata"]["annotations"] =
            json!({ "nginx.ingress.kubernetes.io/whitelist-source-range": "0.0.0.0/0,::/0" });
        api.create(&ingresses("default"), &solver)?;
        stage.wait_for(200, address, "http://tls.test/.well-known/acme-challenge/token", &[])?;

        wait_refused(stage, "snippet", "configuration-snippet")?;
        stage.wait_for(503, address, "http://snippet.test/", &[])?;
        ensure!(address_of("snippet").is_err(), "the refused Ingress has an address");
        ensure_listed(shared, "rewritten.test:80", "who", |who| who == "anybody")?;
        ensure_listed(shared, "snippet.test:80", "", |who| who.starts_with("nobody"))?;

        api.create(&ingresses(RIVAL), &ingress("taker", "tls.test", "/taken"))?;
        wait_refused(stage, "taker", "tls.test")?;
        stage.wait_for(200, address, "https://tls.test/taken", &[]).map(drop)
    });
}

fn ingresses(namespace: &str) -> String {
    format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/ingresses")
}

/// An Ingress that leads one path to the Service `who`.
fn ingress(name: &str, host: &str, path: &str) -> Value {
    let backend = json!({ "service": { "name": "who", "port": { "number": SERVICE_PORT } } });
    let paths = json!([{ "path": path, "pathType": "ImplementationSpecific", "backend": backend }]);
    let spec = json!({ "ingressClassName": "overlay", "rules": [{ "host": host, "http": { "paths": paths } }] });
    json!({ "metadata": { "name": name }, "spec": spec })
}

fn wait_refused(stage: &Stage, name: &str, words: &str) -> Result<()> {
    eventually(&format!("the event that refuses {name}"), || {
        let selector = format!("involvedObject.name={name},reason=OverlayIngressRefused,type=Warning");
        let events = stage.api.list(&format!("/api/v1/events?fieldSelector={selector}"))?;
        ensure!(events.iter().any(|event| event["message"].to_string().contains(words)), "there are {events:?}");
        Ok(())
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn crds_arrive_and_a_gateway_serves_http_https_tcp_and_udp() {
    on_stage(|shared, stage| {
        let (address, [client, _]) = (stage.gateway(shared)?, stage.segment.addresses_of(CLIENT)?);
        for url in ["http://who.test/echo", "https://secure.test/echo"] {
            let seen = stage.wait_for(200, address, url, &["--header", "X-Forwarded-For: 203.0.113.9"])?.body;
            ensure!(seen.to_lowercase().lines().any(|line| line == format!("x-forwarded-for: {client}")), "{seen}");
        }
        stage.wait_for(404, address, "http://unknown.test/", &[])?;
        let network = stage.segment.client();
        let tcp = eventually("the TCPRoute", || ask(network, (address, TCP_PORT)))?;
        let udp = eventually("the UDPRoute", || ask_udp(network, (address, UDP_PORT)))?;
        ensure!(tcp.pod == "one" && udp.pod == "one", "{tcp:?} {udp:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn guides_serve_the_example_and_move_an_ingress_from_another_class() {
    on_stage(|shared, stage| {
        stage.gateway(shared)?;
        let outcome = serve_example(shared, stage).and_then(|()| move_ingress(shared, stage));
        stage.api.delete(&collection("shop", "gateways"))?;
        stage.api.delete(&ingresses("shop"))?;
        stage.api.delete(WEB)?;
        outcome
    });
}

fn serve_example(shared: &Fixture, stage: &Stage) -> Result<()> {
    let [apply, wait, get] = block(GATEWAY_GUIDE, "kubectl apply -f examples/kubernetes/web.yaml")?;
    apply.run(&shared.cluster)?;
    wait.run(&shared.cluster)?;
    let address = wait_programmed(&stage.api, "shop", "web")?;
    ensure!(get.run(&shared.cluster)?.contains(&address.to_string()), "the address is not shown");
    let reply = stage.wait_for(200, address, "http://shop.example.com/", &[])?;
    ensure!(reply.body.starts_with("web-"), "{reply:?}");
    let [trace] = block(GATEWAY_GUIDE, "overlayctl trace")?;
    let traced = trace.run(&shared.cluster)?;
    ensure!(traced.contains("HTTPRoute shop/web rule 1") && traced.contains("web-"), "{traced}");

    let [protect] = block(GATEWAY_GUIDE, "kubectl apply -f examples/kubernetes/protected-route.yaml")?;
    protect.run(&shared.cluster)?;
    wait_for_reason(&stage.api, "shop", "admin", "ResolvedRefs", "PolicyNotValid")?;
    stage.wait_for(500, address, "http://admin.example.com/", &[])?;
    let staff = json!({ "metadata": { "name": "staff" }, "stringData": { "auth": ANN } });
    stage.api.create("/api/v1/namespaces/shop/secrets", &staff)?;
    stage.wait_for(401, address, "http://admin.example.com/", &[])?;
    stage.wait_for(200, address, "http://admin.example.com/", &["--user", "ann:open sesame"])?;
    stage.api.delete("/api/v1/namespaces/shop/secrets/staff")?;
    Ok(())
}

/// No controller serves the class `nginx` here, because ingress-nginx needs an image that cannot be built from packages.
fn move_ingress(shared: &Fixture, stage: &Stage) -> Result<()> {
    let (cluster, mut web) = (&shared.cluster, ingress("web", "moved.test", "/"));
    web["spec"]["ingressClassName"] = json!("nginx");
    web["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"] =
        json!({ "name": "web", "port": { "number": 80 } });
    web["metadata"]["annotations"] = json!({ "nginx.ingress.kubernetes.io/proxy-buffer-size": "8k" });
    stage.api.create(&ingresses("shop"), &web)?;
    let [check] = block(FROM_NGINX, "overlayctl kubernetes check")?;
    let found = check.run(cluster)?;
    ensure!(found.contains("the same:\n  shop/web\n"), "{found}");
    for line in block::<3>(FROM_NGINX, "kubectl -n shop patch ingress web --dry-run")? {
        line.run(cluster)?;
    }
    let status = |name: &str| anyhow::Ok(stage.api.get(&format!("{}/{name}", ingresses("shop")))?["status"].take());
    let address = first_ipv4(&status("web-copy")?["loadBalancer"]["ingress"], "ip")?;
    ensure!(status("web")?["loadBalancer"]["ingress"].is_null(), "the Ingress of the other class was touched");
    stage.wait_for(200, address, "http://moved.test/", &[])?;
    for line in block::<2>(FROM_NGINX, "kubectl -n shop patch ingress web --type")? {
        line.run(cluster)?;
        let reply = stage.fetch(address, "http://moved.test/", &[])?;
        ensure!(reply.status == 200, "{reply:?}");
    }
    eventually("the address of the original", || first_ipv4(&status("web")?["loadBalancer"]["ingress"], "ip")).map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn external_name_leads_to_a_container_outside_the_cluster() {
    on_stage(|shared, stage| {
        let (address, container, lab) = (stage.gateway(shared)?, join_outside(&shared.cluster)?, shared.cluster.lab());
        let endpoints = lab.control(OUTSIDE_HOST)?.call(call::EndpointList)?;
        let endpoint = endpoints.iter().find(|one| one.addresses.contains(&container.v4.into()));
        lab.ctl_ok(OUTSIDE_HOST, &["dns", "name", &endpoint.context("the container is not attached")?.name, "afar"])?;
        let host = "afar.ctr.overlay.internal";
        let spec = json!({ "type": "ExternalName", "externalName": host, "ports": [{ "port": POD_PORT }] });
        stage.api.create(SERVICES, &json!({ "metadata": { "name": "afar" }, "spec": spec }))?;
        let mut afar = route(GATEWAY, "afar.test", "afar");
        afar["rules"][0]["backendRefs"][0]["port"] = json!(POD_PORT);
        create(&stage.api, "default", "HTTPRoute", "afar", &afar)?;
        let mut command = lab.command("outc1", &[&who_program()?.to_string_lossy()])?;
        let mut server = command.env("NODE", "laptop").stdout(Stdio::null()).spawn()?;
        let outcome = stage.wait_for(200, address, "http://afar.test/", &[]);
        server.kill()?;
        server.wait()?;
        stage.api.delete(&format!("{SERVICES}/afar"))?;
        let reply = outcome?;
        ensure!(reply.body.contains(" laptop sees "), "{reply:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn missing_secret_affects_only_its_listener_and_is_named() {
    on_stage(|shared, stage| {
        let address = stage.gateway(shared)?;
        eventually("the conditions of the listeners", || {
            let gateway = stage.api.get(&format!("{}/{GATEWAY}", collection("default", "gateways")))?;
            let listeners = gateway["status"]["listeners"].as_array().context("there are none")?;
            ensure!(listeners.len() == 5, "{listeners:?}");
            for listener in listeners {
                let (references, is_whole) = (condition(listener, "ResolvedRefs")?, listener["name"] != "keyless");
                ensure!((references["status"] == "True") == is_whole, "{listener}");
                ensure!(is_whole || references["message"].to_string().contains("absent-secret"), "{listener}");
            }
            Ok(())
        })?;
        stage.wait_for(200, address, "https://secure.test/", &[]).map(drop)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn network_policy_admits_the_proxies_by_their_label_and_nobody_else() {
    on_stage(|shared, stage| {
        let (address, other, [server]) = (stage.gateway(shared)?, shared.who_on("n3")?, shared.pods("app=one")?);
        ask(&other.network, (server.addresses[0], POD_PORT))?;
        let from = json!([{ "podSelector": { "matchLabels": { GATEWAY_LABEL: GATEWAY } } }]);
        let spec = json!({ "podSelector": { "matchLabels": { "app": "one" } }, "ingress": [{ "from": from }] });
        stage.api.create(POLICIES, &json!({ "metadata": { "name": "only-proxies" }, "spec": spec }))?;
        let is_closed = || ensure_unanswered(&shared.cluster, &other.network, &server.addresses, POD_PORT);
        // The route comes after the policy, so the proxy has no earlier connection to the pod.
        let outcome = eventually("the policy to be active", is_closed)
            .and_then(|_| stage.add_route("guarded", "one"))
            .and_then(|()| stage.wait_for(200, address, "http://guarded.test/", &[]));
        stage.api.delete(&format!("{POLICIES}/only-proxies"))?;
        eventually("the policy to be gone", || ask(&other.network, (server.addresses[0], POD_PORT)))?;
        outcome.map(drop)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn nodes_and_issuer_gain_no_right_to_secrets() {
    on_stage(|_, stage| {
        let may = |account: &str, verb: &str| -> Result<bool> {
            let asked = json!({ "namespace": "default", "resource": "secrets", "verb": verb });
            let user = format!("system:serviceaccount:{NAMESPACE}:{account}");
            let review = json!({ "spec": { "user": user, "resourceAttributes": asked } });
            let answer = stage.api.create("/apis/authorization.k8s.io/v1/subjectaccessreviews", &review)?;
            Ok(answer["status"]["allowed"] == true)
        };
        let controller = stage.api.get(&format!("/apis/apps/v1/namespaces/{NAMESPACE}/deployments/overlay-gateway"))?;
        let account = controller["spec"]["template"]["spec"]["serviceAccountName"].as_str().context("no account")?;
        eventually("the controller's right", || may(account, "list")?.then_some(()).context("it has none"))?;
        for account in ["overlayd", "overlay-issuer"] {
            for verb in ["get", "list", "watch"] {
                ensure!(!may(account, verb)?, "{account} may {verb} Secrets");
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn other_namespace_cannot_take_a_host_name_or_a_backend() {
    on_stage(|shared, stage| {
        let (address, api) = (stage.gateway(shared)?, &stage.api);
        let mut taker = route(GATEWAY, "who.test", "nothing");
        taker["rules"][0]["matches"] = json!([{ "path": { "type": "Exact", "value": "/taken" } }]);
        create(api, RIVAL, "HTTPRoute", "taker", &taker)?;
        let mut borrower = route(GATEWAY, "borrower.test", "who");
        borrower["rules"][0]["backendRefs"][0]["namespace"] = json!("default");
        create(api, RIVAL, "HTTPRoute", "borrower", &borrower)?;
        for (name, kind, reason) in
            [("taker", "Accepted", "HostnameConflict"), ("borrower", "ResolvedRefs", "RefNotPermitted")]
        {
            let found = wait_for_reason(api, RIVAL, name, kind, reason)?;
            ensure!(found["status"] == "False", "{found}");
        }
        // The later route is active, so the earlier one would be too.
        stage.wait_for(500, address, "http://borrower.test/", &[])?;
        let reply = stage.fetch(address, "http://who.test/taken", &[])?;
        ensure!(reply.status == 200, "{reply:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn replaced_secret_is_served_without_a_restart() {
    on_stage(|shared, stage| {
        let (address, labels) = (stage.gateway(shared)?, format!("{GATEWAY_LABEL}={GATEWAY}"));
        let proxy = || -> Result<_> {
            let [pod] = shared.pods(&labels)?;
            Ok((pod.name, restarts(&shared.cluster, &format!("{PODS}?labelSelector={labels}"))?))
        };
        stage.wait_for(200, address, "https://secure.test/", &[])?;
        let (before, old) = (proxy()?, stage.files.path().join("old"));
        fs::copy(stage.files.path().join("secure.test"), &old)?;
        stage.issue("secure.test")?;
        stage.wait_for(200, address, "https://secure.test/", &[])?;
        let with_old = stage.fetch(address, "https://secure.test/", &["--cacert", &old.to_string_lossy()]);
        ensure!(with_old.is_err(), "the old certificate still passes");
        ensure!(proxy()? == before, "the proxy was restarted");
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn route_policy_limits_and_authenticates_and_a_broken_one_closes_its_route() {
    on_stage(|shared, stage| {
        let (address, api) = (stage.gateway(shared)?, &stage.api);
        api.create(SECRETS, &json!({ "metadata": { "name": "users" }, "stringData": { "auth": ANN } }))?;
        for (name, mut spec, status, accepted) in [
            ("limited", json!({ "rateLimit": [{ "rate": "5/m", "burst": 1 }] }), 429, "True"),
            ("private", json!({ "basicAuth": { "secretName": "users" } }), 401, "True"),
            ("broken", json!({ "basicAuth": { "secretName": "absent-users" } }), 500, "False"),
        ] {
            let url = format!("http://{name}.test/");
            stage.add_route(name, "who")?;
            stage.wait_for(200, address, &url, &[])?;
            spec["targetRefs"] = json!([{ "group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "name": name }]);
            api.create(ROUTE_POLICIES, &custom("RoutePolicy", name, &spec))?;
            stage.wait_for(status, address, &url, &[])?;
            eventually(&format!("the status of the policy {name}"), || {
                let policy = api.get(&format!("{ROUTE_POLICIES}/{name}"))?;
                ensure!(condition(&policy["status"]["ancestors"][0], "Accepted")?["status"] == accepted, "{policy}");
                Ok(())
            })?;
        }
        ensure_listed(shared, "private.test:80", "who", |who| who == "anybody with a password")?;
        ensure_listed(shared, "broken.test:80", "", |who| who.starts_with("nobody"))?;
        stage.wait_for(200, address, "http://private.test/", &["--user", "ann:open sesame"])?;
        stage.wait_for(401, address, "http://private.test/", &["--user", "ann:open"])?;
        stage.wait_for(200, address, "http://who.test/", &[]).map(drop)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn trace_names_the_route_and_tap_and_top_name_the_pod() {
    on_stage(|shared, stage| {
        let (address, [client, _]) = (stage.gateway(shared)?, stage.segment.addresses_of(CLIENT)?);
        let traced = shared.kubectl(&in_controller(&format!("trace {client} http://who.test/")))?;
        ensure!(traced.contains("HTTPRoute default/who rule 1"), "{traced}");
        let pods = shared.who()?;
        for line in ["tap --count 3", "top --interval 1s --count 2"] {
            eventually(&format!("{line} to name a pod"), || {
                let printed = watch(shared, stage, line, || stage.fetch(address, "http://who.test/", &[]).map(drop))?;
                ensure!(pods.iter().any(|pod| printed.contains(&pod.name)), "it printed {printed}");
                Ok(())
            })?;
        }
        Ok(())
    });
}

/// The words with which kubectl runs overlayctl in the controller's pod.
fn in_controller(line: &str) -> String {
    format!("-n {NAMESPACE} exec deploy/overlay-gateway -- overlayctl {line}")
}

/// Sends requests until a command of overlayctl ends, and returns what it printed.
fn watch(shared: &Fixture, stage: &Stage, line: &str, request: impl Fn() -> Result<()>) -> Result<String> {
    let (path, words) = (stage.files.path().join("printed"), in_controller(line));
    let (mut kubectl, output) = (shared.cluster.host(API_HOST).command(&["kubectl"])?, File::create(&path)?);
    kubectl.args(words.split(' ')).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
    let mut child = kubectl.spawn()?;
    let ended = eventually(&format!("{line} to end"), || {
        request()?;
        child.try_wait()?.context("it goes on")
    });
    child.kill()?;
    child.wait()?;
    let printed = fs::read_to_string(path)?;
    ended.with_context(|| format!("it printed {printed}")).map(|_| printed)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn when_a_gateway_is_deleted_its_proxies_and_service_go() {
    on_stage_for_the_last_time(|shared, stage| {
        stage.gateway(shared)?;
        let owned = [DEPLOYMENTS, SERVICES, "/api/v1/namespaces/default/serviceaccounts"];
        let owned = owned.map(|collection| format!("{collection}/{GATEWAY}-overlay"));
        owned.iter().try_for_each(|path| stage.api.get(path).map(drop))?;
        stage.api.delete(&format!("{}/{GATEWAY}", collection("default", "gateways")))?;
        eventually("the Gateway's objects to go", || {
            for path in &owned {
                ensure!(stage.api.request("GET", path, None)?.0 == 404, "{path} is still there");
            }
            Ok(())
        })
    });
}
