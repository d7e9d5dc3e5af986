//! The tools name pods and Services.

use anyhow::ensure;
use overlay_tests::kubernetes::client::{Connection, ask};
use overlay_tests::kubernetes::objects::{POD_PORT, SERVICE_PORT};
use overlay_tests::kubernetes::site::{eventually, service_addresses};

use crate::kubernetes::shared::in_turn;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn capture_names_the_pod_and_the_service() {
    in_turn(|shared| {
        let [one, ..] = shared.who()?;
        let (name, service) = (format!("default/{}", one.name), service_addresses(&shared.cluster, "who")?[0]);
        let bytes = std::thread::scope(|scope| {
            let words = ["capture", "--container", &name, "--count", "30", "--duration", "30s", "--write", "-"];
            let capture = scope.spawn(move || shared.cluster.lab().ctl("n1", &words));
            eventually("thirty packets to be captured", || {
                ask(&one.network, (service, SERVICE_PORT))?;
                ensure!(capture.is_finished(), "the capture goes on");
                Ok(())
            })?;
            let output = capture.join().expect("it does not panic")?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            Ok(output.stdout)
        })?;
        let text = String::from_utf8_lossy(&bytes);
        ensure!(text.contains(&name) && text.replace("default/who-", "").contains("default/who"), "{text:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flow_list_names_the_pod_and_the_service() {
    in_turn(|shared| {
        let [one, ..] = shared.who()?;
        let service = service_addresses(&shared.cluster, "who")?[0];
        let mut connection = Connection::open(&one.network, (service, SERVICE_PORT))?;
        connection.ask()?;
        let flows = shared.overlayctl("n1", &format!("flow list --from {}", one.addresses[0]))?;
        let names_service = flows.replace("default/who-", "").contains("default/who");
        ensure!(flows.contains(&format!("default/{}", one.name)) && names_service, "{flows}");
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn trace_takes_pods_and_services() {
    in_turn(|shared| {
        let [one, two, _] = shared.who()?;
        let trace = |to: &str, port: u16| format!("trace default/{} default/{to} --port {port}", one.name);
        let to_pod = shared.overlayctl("n1", &trace(&two.name, POD_PORT))?;
        ensure!(to_pod.contains(&two.addresses[0].to_string()) && to_pod.contains("n2"), "{to_pod}");
        // As the manual does it: in our pod on the client's node.
        let ours = overlay_tests::kubernetes::site::overlayd_pod(&shared.cluster, "n1")?.name;
        let in_pod = format!("-n overlay-system exec {ours} -- overlayctl");
        let to_service = shared.kubectl(&format!("{in_pod} {}", trace("who", SERVICE_PORT)))?;
        ensure!(to_service.contains(&service_addresses(&shared.cluster, "who")?[0].to_string()), "{to_service}");
        let unknown = shared.overlayctl("n1", &trace("nobody", SERVICE_PORT));
        ensure!(unknown.as_ref().is_err_and(|error| error.to_string().contains("next:")), "{unknown:?}");
        Ok(())
    });
}
