//! Lets a checker branch on state machines that cannot be cloned.
//!
//! They are deterministic, so the inputs that led to a state stand for it. Two states with the same view count as one, and the real
//! code runs once for each view and input. A view must therefore have everything that affects the machine's future.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex};

pub(super) trait Machine {
    type Input: Clone + Eq + Hash;
    type View: Eq + Hash;

    /// Starts the real state machine, gives it these inputs, and looks at it.
    fn run(&self, inputs: &[Self::Input]) -> Self::View;
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct StateId(usize);

pub(super) struct Replayed<M: Machine> {
    machine: M,
    known: Mutex<Known<M>>,
}

struct Known<M: Machine> {
    states: Vec<State<M>>,
    ids: HashMap<Arc<M::View>, StateId>,
    steps: HashMap<(StateId, M::Input), StateId>,
}

struct State<M: Machine> {
    /// The first inputs that were found to reach it.
    inputs: Vec<M::Input>,
    view: Arc<M::View>,
}

impl<M: Machine> Replayed<M> {
    /// Its first state has the default id.
    pub(super) fn new(machine: M) -> Self {
        let view = Arc::new(machine.run(&[]));
        let ids = [(Arc::clone(&view), StateId::default())].into();
        Self {
            machine,
            known: Mutex::new(Known { states: vec![State { inputs: Vec::new(), view }], ids, steps: HashMap::new() }),
        }
    }

    pub(super) fn view(&self, state: StateId) -> Arc<M::View> {
        Arc::clone(&self.known.lock().unwrap().states[state.0].view)
    }

    /// The state after an input; `None` if it changes nothing.
    pub(super) fn step(&self, state: StateId, input: M::Input) -> Option<StateId> {
        let known = &mut *self.known.lock().unwrap();
        let next = *known.steps.entry((state, input.clone())).or_insert_with(|| {
            let mut inputs = known.states[state.0].inputs.clone();
            inputs.push(input);
            let view = Arc::new(self.machine.run(&inputs));
            *known.ids.entry(Arc::clone(&view)).or_insert_with(|| {
                known.states.push(State { inputs, view });
                StateId(known.states.len() - 1)
            })
        });
        (next != state).then_some(next)
    }
}
