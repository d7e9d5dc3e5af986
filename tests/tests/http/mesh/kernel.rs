//! The mesh over IPIP, where the kernel takes flows over from the daemon.

use anyhow::{Context as _, Result};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wait_for;
use overlay_tests::mesh::{HOSTS, Mesh, call, is_proxied};
use overlay_tests::sites::Wire;

use crate::mesh::{DENIED, PASSED, await_verdict, check_items_only, own_mesh, spread};

/// Requests that take more packets than a flow needs to be offered to the kernel.
const ROUND: usize = 30;

/// Sends requests until the kernel of a host carries them.
fn await_kernel(mesh: &Mesh, host: &str, wire: &mut Wire) -> Result<()> {
    let carried = || anyhow::Ok(mesh.lab.status(host)?.fast_path.context("there is no fast path")?.packets);
    let mut is_carried = || {
        let before = carried()?;
        spread(wire, "GET api/items", ROUND)?;
        anyhow::Ok((carried()? >= before + ROUND as u64).then_some(()))
    };
    wait_for(&format!("the kernel of {host} to carry the requests"), MAX_WAIT, || is_carried().transpose())?.0
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn routes_clients_and_rules_hold_while_the_kernel_carries_flows() -> Result<()> {
    let Some(mut mesh) = own_mesh("mk", "ipip") else { return Ok(()) };
    mesh.start_proxies()?;
    let [[client, _], [server, local]] = &mesh.containers;
    let vips = mesh.service("api")?;
    let backends = [mesh.dual_backend(server, "api")?, mesh.dual_backend(server, "api")?];
    mesh.route("api", "")?;
    let [one, two] = backends.each_ref().map(|it| it[0].address.port());
    for (family, address) in [client.v4.to_string(), client.v6.to_string()].into_iter().enumerate() {
        let (to, instance) = (vips[family], backends[0][family].address);
        mesh.own_policy(&HOSTS, "")?;
        let (mut routed, mut direct) = (call(&client.view, to)?, call(&client.view, instance)?);
        await_kernel(&mesh, "h2", &mut direct)?;
        await_kernel(&mesh, "h2", &mut routed)?;
        assert_eq!(spread(&mut routed, "GET api", ROUND)?.len(), 2);
        assert!(is_proxied(&mut routed)?);
        assert_eq!(routed.ask("GET api", &[])?.header("x-client"), address);

        mesh.own_policy(&HOSTS, &format!("allow tcp/{one},{two} from any to service:api http GET /items"))?;
        assert!(direct.ask("POST api/items", &[]).is_err(), "the kernel still carries an unchecked connection");
        await_verdict(&mut routed, "GET api/admin", DENIED)?;
        for (from, to) in [(client, to), (client, instance), (local, to), (local, instance)] {
            let mut wire = call(&from.view, to)?;
            spread(&mut wire, "GET api/items", 3 * ROUND).with_context(|| format!("from {} to {to}", from.name))?;
            assert_eq!(wire.ask("POST api/items", &[])?.verdict(), DENIED, "from {} to {to}", from.name);
        }
        assert_eq!(check_items_only(&client.view, to)?, address);

        await_verdict(&mut routed, "GET api/items", PASSED)?;
        mesh.own_policy(&["h2"], &format!("reject tcp from {address} to service:api"))?;
        assert!(!routed.ask("GET api/items", &[]).is_ok_and(|it| it.status() == 200));
    }
    Ok(())
}
