//! Services that a network's configuration or a caller asks for: they come with ADD and end with the endpoint, however it ends.

use overlay_control::api::{InstanceInfo, Request, Response, ServiceRequest, ServiceResponse};
use overlay_netns_harness::{netns, wait_for};
use overlay_tests::Overlay;
use overlay_wire::service::Health;
use serde_json::json;

use super::engine::Cni;
use super::{LIMIT, address, overlay};

/// The instances of a service as a host knows them.
pub(super) fn instances(overlay: &Overlay, host: &str, service: &str) -> Vec<InstanceInfo> {
    match overlay.ask(host, Request::Service(ServiceRequest::List)).unwrap() {
        Response::Service(answer) => match *answer {
            ServiceResponse::Services(services) => {
                services.into_iter().find(|one| one.name == service).map(|one| one.instances).unwrap_or_default()
            }
            other => panic!("{other:?}"),
        },
        other => panic!("{}", other.name()),
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn service_comes_with_add_and_ends_with_del_gc_or_the_namespace() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let view = overlay.lab.add_namespace("serving").unwrap();
    let cni = Cni::new(&overlay.lab, "h1", "1.1.0", "serving", &view);
    let asked = [("overlay", json!({ "service": { "name": "shop", "port": 8080, "tags": ["v1"] } }))];
    let result = cni.call("ADD", &asked).ok();
    let [shop] = &instances(&overlay, "h1", "shop")[..] else { panic!("it is known when ADD answers") };
    assert_eq!((shop.instance.address.to_string(), shop.instance.port), (address(&result, 0), 8080));
    assert_eq!((shop.instance.health, &shop.instance.tags[..]), (Health::Critical, &["v1".to_owned()][..]));
    // Nobody listened; now somebody does, and the other host hears of it.
    let at = format!("{}:8080", shop.instance.address);
    let listener = netns::within(view.namespace(), || Ok(std::net::TcpListener::bind(&at)?)).unwrap();
    let is_passing = || instances(&overlay, "h2", "shop").iter().any(|one| one.instance.health == Health::Passing);
    wait_for("the other host to know it", LIMIT, || is_passing().then_some(())).unwrap();
    // It would keep the namespace.
    drop(listener);
    cni.call("DEL", &[]).ok();
    assert!(instances(&overlay, "h1", "shop").is_empty(), "it is gone when DEL answers");

    // By the caller's words for one container, which count more.
    let one = json!({ "cni": { "labels": [{ "key": "overlay.service.name", "value": "mine" }] } });
    let both = [asked[0].clone(), ("args", one)];
    cni.call("ADD", &both).ok();
    assert!(instances(&overlay, "h1", "mine").len() == 1 && instances(&overlay, "h1", "shop").is_empty());
    cni.call("GC", &[("cni.dev/valid-attachments", json!([]))]).ok();
    assert!(instances(&overlay, "h1", "mine").is_empty());
    // Without any word of the engine: the daemon sees that the link is gone.
    cni.call("ADD", &asked).ok();
    assert_eq!(instances(&overlay, "h1", "shop").len(), 1);
    netns::remove(view.namespace()).unwrap();
    let is_gone = || instances(&overlay, "h1", "shop").is_empty().then_some(());
    wait_for("the service to end with the namespace", LIMIT, is_gone).unwrap();
    cni.call("DEL", &[]).ok();

    let view = overlay.lab.add_namespace("refused").unwrap();
    let cni = Cni::new(&overlay.lab, "h1", "1.1.0", "refused", &view);
    let wrong = [("overlay", json!({ "service": { "name": "shop", "port": "http" } }))];
    assert!(cni.call("ADD", &wrong).refused(7).contains("port=http"));
    cni.call("DEL", &[]).ok();
}
