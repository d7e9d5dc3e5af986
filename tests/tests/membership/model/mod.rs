//! Checks membership exhaustively: Stateright explores every order of a bounded set of events on the real state machines.
//!
//! `OVERLAY_MODEL_BOUND=large` selects the bounds of `cargo lab soak model`. Each model also has properties that some state must
//! satisfy, so a model in which nothing happens fails.

mod authority;
mod hosts;
mod replay;
mod tokens;
mod trials;

use std::fmt::Debug;
use std::hash::Hash;

use stateright::{Checker as _, Expectation, HasDiscoveries, Model};

fn is_large() -> bool {
    std::env::var("OVERLAY_MODEL_BOUND").is_ok_and(|bound| bound == "large")
}

/// Explores all states. Returns the first property that is broken, with the path to a counterexample.
fn check<M>(model: M) -> Result<(), String>
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("explored {} states, to a depth of {}", checker.unique_state_count(), checker.max_depth());

    let mut discoveries = checker.discoveries();
    for property in checker.model().properties() {
        match (&property.expectation, discoveries.remove(property.name)) {
            (Expectation::Always, Some(path)) => {
                let steps: Vec<String> =
                    path.into_actions().iter().map(|it| checker.model().format_action(it)).collect();
                return Err(format!("broken: {}\n  {}", property.name, steps.join("\n  ")));
            }
            (Expectation::Sometimes, None) => return Err(format!("never reached: {}", property.name)),
            _ => {}
        }
    }
    Ok(())
}

fn assert_holds<M>(model: M)
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    if let Err(report) = check(model) {
        panic!("{report}");
    }
}
