//! The first reconcile after a restart, when the daemon has learned nothing yet.

use overlay_wire::Prefix;

use super::host::{on_host, run};
use crate::plumber::ReconcileScope;
use crate::{LearnedRoutes, Plumber, PlumbingStartMode, start_with_services};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn range_of_services_stays_closed_to_the_outside_while_it_is_routed() {
    on_host(|config| async move {
        let [used, unused] = ["10.96.0.0/16", "10.98.0.0/16"].map(|range| range.parse::<Prefix>().unwrap());
        let mut earlier = Plumber::open(config.clone()).unwrap();
        earlier.set_routes(LearnedRoutes { virtuals: vec![used], ..LearnedRoutes::default() });
        assert_eq!(earlier.reconcile(ReconcileScope::Everything).await.problems, []);

        let beginning = PlumbingStartMode::Reconcile(Box::default());
        let (handle, _, thread) = start_with_services(config, beginning, vec![used, unused]).await.unwrap();
        let is_guarded = |range: Prefix| run(&format!("nft list set inet overlay overlay4 | grep -q {range}")).0;
        assert_eq!([used, unused].map(is_guarded), [true, false]);
        handle.stop().await.unwrap();
        thread.join().unwrap();
    });
}
