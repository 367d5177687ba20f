//! The customers that a run leaves out, and why.

use std::collections::{BTreeMap, BTreeSet};

use warren_apply::{
    conflicts::{Conflict, Section},
    plan::{ObjectSections, Step},
};
use warren_core::settings::config_reader::{ConfigError, ProblemCollector};
use warren_problem::Problem;
use warren_store::StoreError;

/// Of several customers, each gets this many errors, so that one cannot hide another's.
const MAX_ERRORS_PER_SECTION: usize = 10;

/// What one run of a document does not carry out.
pub(super) struct Skipped {
    /// The sections that the document declares, or has steps in.
    all: BTreeSet<Section>,
    /// Those that an earlier run has completed. They are left alone.
    done: BTreeSet<Section>,
    conflicts: BTreeMap<Section, Vec<Conflict>>,
    failures: BTreeMap<Section, Problem>,
    /// The sections in the three fields above.
    excluded: BTreeSet<Section>,
}

impl Skipped {
    /// With `only`, the run repeats those sections.
    pub(super) fn new(
        mut all: BTreeSet<Section>,
        mut conflicts: BTreeMap<Section, Vec<Conflict>>,
        only: Option<&BTreeSet<Section>>,
    ) -> Self {
        all.extend(conflicts.keys().cloned());
        let done: BTreeSet<_> = only.map_or_else(BTreeSet::new, |only| &all - only);
        conflicts.retain(|section, _| !done.contains(section));

        Self {
            excluded: done.iter().chain(conflicts.keys()).cloned().collect(),
            all,
            done,
            conflicts,
            failures: BTreeMap::new(),
        }
    }

    pub(super) fn contains(&self, section: &Section) -> bool {
        self.excluded.contains(section)
    }

    /// Returns the part of `step` that is carried out.
    pub(super) fn narrow(&self, sections: &ObjectSections, step: Step) -> Option<Step> {
        if step.removes_access {
            sections.narrow(step, &self.done)
        } else {
            sections.narrow(step, &self.excluded)
        }
    }

    /// Skips the rest of a section after one of its steps has failed.
    pub(super) fn add_failure(&mut self, section: Section, problem: Problem) {
        self.excluded.insert(section.clone());
        self.failures.entry(section).or_insert(problem);
    }

    /// Returns the sections that another run may complete.
    pub(super) fn incomplete(&self) -> BTreeSet<Section> {
        &self.excluded - &self.done
    }

    /// Returns whether the run has a result for some customers even if it fails for others.
    pub(super) fn has_several_sections(&self) -> bool {
        self.all.len() > 1
    }

    /// Returns the error of the first step that has failed.
    pub(super) fn first_failure(&self) -> Option<&Problem> {
        self.failures.values().next()
    }

    /// Returns all errors, in the order of their lines in `document`.
    pub(super) fn to_error(
        &self,
        origin: &str,
        document: &str,
        revoked_tokens: &[String],
    ) -> Option<ConfigError> {
        let problems = ProblemCollector::default();
        for (section, conflicts) in &self.conflicts {
            let (limit, note) = if self.has_several_sections() {
                (MAX_ERRORS_PER_SECTION, format!(" (skipped {section})"))
            } else {
                (usize::MAX, String::new())
            };
            for Conflict { path, message } in conflicts.iter().take(limit) {
                problems.report(path, format_args!("{message}{note}"));
            }
        }

        for (section, problem) in &self.failures {
            problems.report(
                "",
                format_args!("{problem} (skipped the rest of {section})"),
            );
        }
        for path in revoked_tokens {
            problems.report(path, StoreError::TokenRevoked);
        }

        let error = problems.into_result(origin, ()).err()?;
        Some(error.with_line_numbers(document))
    }
}
