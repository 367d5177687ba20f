//! Decides when each scenario starts. Performs no I/O.
//!
//! Most scenarios mostly wait, so many must run at once to use the machine. How many depends on its
//! speed and on what else it does. A scenario therefore starts only while the CPUs have time to
//! spare. Slots bound the load for the case that all of them get busy at once.

/// This many slots are used however busy the machine is. More would overload a slow one.
const MIN_SLOTS: usize = 2;
const MAX_SLOTS_PER_CPU: usize = 7;
/// Each scenario holds a block of ports. See `warren_testkit::ports`.
const MAX_SLOTS: usize = 24;
const HEAVY_SLOTS: usize = 3;
/// The share of the CPUs' time that must have been idle for another scenario to start.
const MIN_IDLE_SHARE: f64 = 0.2;

/// How much of the machine a scenario needs. Heavier ones start first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Weight {
    /// No other scenario may run at the same time.
    Alone,
    /// Keeps a CPU busy. At most one such scenario runs for each CPU.
    Heavy,
    Light,
}

/// The scenarios that have not finished.
#[derive(Debug)]
pub(super) struct Schedule<T> {
    waiting: Vec<(T, Weight)>,
    running: Vec<Weight>,
    cpus: usize,
    max_running: usize,
    /// Whether the CPUs had time to spare, and no scenario has been started to use it.
    has_spare_time: bool,
}

impl<T> Schedule<T> {
    pub(super) fn new(
        scenarios: impl IntoIterator<Item = (T, Weight)>,
        cpus: usize,
        max_running: usize,
    ) -> Self {
        let mut waiting: Vec<_> = scenarios.into_iter().collect();
        waiting.sort_by_key(|(_, weight)| *weight);
        Self {
            waiting,
            running: Vec::new(),
            cpus,
            max_running,
            has_spare_time: false,
        }
    }

    /// Takes the share of time, from 0 to 1, for which the CPUs were idle since the last call.
    pub(super) fn set_idle_share(&mut self, share: f64) {
        self.has_spare_time = share >= MIN_IDLE_SHARE;
    }

    /// Returns a scenario that may start now, and counts it as running.
    pub(super) fn start_next(&mut self) -> Option<T> {
        // Other programs may never leave time to spare, and the suite must still finish.
        let is_below_minimum = self.count_slots(&self.running) < MIN_SLOTS;
        if !is_below_minimum && !self.has_spare_time {
            return None;
        }
        let index = self.waiting.iter().position(|(_, it)| self.fits(*it))?;
        let (scenario, weight) = self.waiting.remove(index);
        self.running.push(weight);
        self.has_spare_time = false;
        Some(scenario)
    }

    pub(super) fn finish(&mut self, weight: Weight) {
        let index = self.running.iter().position(|it| *it == weight);
        self.running.remove(index.expect("the scenario is running"));
    }

    pub(super) const fn is_done(&self) -> bool {
        self.waiting.is_empty() && self.running.is_empty()
    }

    fn fits(&self, weight: Weight) -> bool {
        let all = [&self.running[..], &[weight]].concat();
        all.len() <= self.max_running
            && self.count_slots(&all) <= self.max_slots()
            && all.iter().filter(|it| **it == Weight::Heavy).count() <= self.cpus
    }

    fn count_slots(&self, weights: &[Weight]) -> usize {
        let slots = weights.iter().map(|weight| match weight {
            Weight::Alone => self.max_slots(),
            Weight::Heavy => HEAVY_SLOTS,
            Weight::Light => 1,
        });
        slots.sum()
    }

    fn max_slots(&self) -> usize {
        (MAX_SLOTS_PER_CPU * self.cpus).min(MAX_SLOTS)
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::{Weight::*, *};

    fn schedule(weights: &[Weight], max_running: usize) -> Schedule<Weight> {
        Schedule::new(weights.iter().map(|it| (*it, *it)), 2, max_running)
    }

    fn start_at(schedule: &mut Schedule<Weight>, idle_share: f64) -> Vec<Weight> {
        schedule.set_idle_share(idle_share);
        iter::from_fn(|| schedule.start_next()).collect()
    }

    fn fill(schedule: &mut Schedule<Weight>) -> Vec<Weight> {
        (0..50).flat_map(|_| start_at(schedule, 1.0)).collect()
    }

    #[test]
    fn busy_machine_runs_the_minimum_and_spare_time_admits_one_more() {
        let mut schedule = schedule(&[Light; 30], usize::MAX);
        assert_eq!(start_at(&mut schedule, 0.0).len(), 2);
        assert_eq!(start_at(&mut schedule, 0.1).len(), 0);
        assert_eq!(start_at(&mut schedule, 0.9).len(), 1);
    }

    #[test]
    fn busy_machine_with_many_cpus_runs_no_more() {
        let mut schedule = Schedule::new([(Light, Light); 30], 64, usize::MAX);
        assert_eq!(start_at(&mut schedule, 0.0).len(), 2);
    }

    #[test]
    fn light_scenarios_get_only_the_time_that_heavy_ones_leave() {
        let mut schedule = schedule(&[Light, Heavy, Light, Heavy], usize::MAX);
        assert_eq!(start_at(&mut schedule, 0.0), [Heavy]);
        assert_eq!(start_at(&mut schedule, 0.9), [Heavy]);
        assert_eq!(start_at(&mut schedule, 0.9), [Light]);
    }

    #[test]
    fn heavy_scenarios_start_first_and_take_turns() {
        let weights = [&[Light; 30][..], &[Heavy; 3]].concat();
        let mut schedule = schedule(&weights, usize::MAX);
        assert_eq!(fill(&mut schedule), [&[Heavy; 2][..], &[Light; 8]].concat());
        schedule.finish(Heavy);
        assert_eq!(fill(&mut schedule), [Heavy]);
    }

    #[test]
    fn nothing_runs_beside_a_scenario_that_must_be_alone() {
        let mut schedule = schedule(&[Light, Alone, Heavy], usize::MAX);
        assert_eq!(fill(&mut schedule), [Alone]);
        schedule.finish(Alone);
        assert_eq!(fill(&mut schedule), [Heavy, Light]);
        schedule.finish(Heavy);
        assert!(!schedule.is_done());
        schedule.finish(Light);
        assert!(schedule.is_done());
    }

    #[test]
    fn requested_maximum_holds() {
        assert_eq!(fill(&mut schedule(&[Light; 5], 1)), [Light]);
    }
}
