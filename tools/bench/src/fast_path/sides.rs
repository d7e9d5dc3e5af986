//! Measures the sides of a comparison in turns, and compares each turn with its neighbour.

use anyhow::{Context as _, Result};
use overlay_netns_harness::figure::Bound;

use super::carried::Carried;
use super::report::Line;
use crate::contenders::Rig;

/// One turn's measurement of a rig.
type Work<'a, T> = Box<dyn Fn(&Rig) -> Result<T> + 'a>;

/// One side of a comparison, with the results of its turns.
pub(super) struct Side<'a, T> {
    name: &'static str,
    rig: &'a Rig,
    work: Work<'a, T>,
    turns: Vec<T>,
    /// Present if the kernel must carry the load.
    carried: Option<Carried>,
}

impl<'a, T> Side<'a, T> {
    /// A side whose turn is one call of `work`.
    pub(super) fn new(name: &'static str, rig: &'a Rig, work: impl Fn(&Rig) -> Result<T> + 'a) -> Self {
        Self { name, rig, work: Box::new(work), turns: Vec::new(), carried: None }
    }

    /// Demands that the fast path carries its load.
    pub(super) fn in_kernel(self) -> Self {
        Self { carried: Some(Carried::default()), ..self }
    }

    fn take_turn(&mut self) -> Result<()> {
        let work = || (self.work)(self.rig);
        let result = match &mut self.carried {
            Some(carried) => carried.add(self.rig, work),
            None => work(),
        };
        self.turns.push(result.context(self.name)?);
        Ok(())
    }

    /// This side against another, in one value of their turns.
    pub(super) fn against(&self, other: &Self, quantity: &Quantity<T>) -> Line {
        let Quantity { name, unit, value, target } = quantity;
        let values = [self, other].map(|side| side.turns.iter().map(value).collect::<Vec<f64>>());
        Line::ratio(&format!("{} / {}, {name}", self.name, other.name), &values, unit, *target)
    }

    /// The kernel's part of its packets, if that is demanded.
    pub(super) fn share(&self, load: &str) -> Option<Line> {
        self.carried.map(|carried| Line::share(&format!("{}, {load}", self.name), &carried))
    }
}

/// A value that sides are compared in.
pub(super) struct Quantity<T> {
    pub(super) name: &'static str,
    pub(super) unit: &'static str,
    pub(super) value: fn(&T) -> f64,
    /// The bound on the ratio.
    pub(super) target: Bound,
}

/// Gives each side its turns. Every other turn runs backwards, so that no side is always the first.
pub(super) fn take_turns<T>(sides: &mut [Side<'_, T>], turns: u32) -> Result<()> {
    for turn in 0..turns {
        if turn % 2 == 0 {
            sides.iter_mut().try_for_each(Side::take_turn)?;
        } else {
            sides.iter_mut().rev().try_for_each(Side::take_turn)?;
        }
    }
    Ok(())
}
