//! Deliberate bugs that verify the tests: a test enables one and must detect it. Only test builds have the
//! `planted-bugs` feature. Without it, `is` is always false and the bugs are optimized away.

/// A deliberate bug that applies to the whole process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Bug {
    /// A range with a sort target other than the key, but no sort order, is sorted in descending order.
    SortDescends = 1,
    /// A range's count is capped at its limit.
    CountLimited,
    /// A delete that matches no key increments the revision.
    EmptyDeleteCounts,
    /// A value comparison succeeds for a missing key.
    MissingValueHolds,
    /// A range in a transaction does not see the transaction's earlier writes.
    ReadsPast,
    /// A key stays attached to its old lease when it is put without that lease.
    StaysAttached,
    /// Compaction reclaims the version that is visible at the compacted revision.
    CompactsTooMuch,
    /// Watchers do not receive delete events.
    DeleteEventDropped,
}

pub const ALL: [Bug; 8] = [
    Bug::SortDescends,
    Bug::CountLimited,
    Bug::EmptyDeleteCounts,
    Bug::MissingValueHolds,
    Bug::ReadsPast,
    Bug::StaysAttached,
    Bug::CompactsTooMuch,
    Bug::DeleteEventDropped,
];

impl Bug {
    /// Returns the name that [`plant`] accepts.
    pub const fn name(self) -> &'static str {
        match self {
            Bug::SortDescends => "sort-descends",
            Bug::CountLimited => "count-limited",
            Bug::EmptyDeleteCounts => "empty-delete-counts",
            Bug::MissingValueHolds => "missing-value-holds",
            Bug::ReadsPast => "reads-past",
            Bug::StaysAttached => "stays-attached",
            Bug::CompactsTooMuch => "compacts-too-much",
            Bug::DeleteEventDropped => "deletion-untold",
        }
    }
}

#[cfg(feature = "planted-bugs")]
static PLANTED: std::sync::atomic::AtomicU8 = std::sync::atomic::AtomicU8::new(0);

/// Enables a bug for the rest of the process. Returns `false` if no bug has this name.
#[cfg(feature = "planted-bugs")]
pub fn plant(name: &str) -> bool {
    let bug = ALL.into_iter().find(|bug| bug.name() == name);
    if let Some(bug) = bug {
        PLANTED.store(bug as u8, std::sync::atomic::Ordering::Relaxed);
    }
    bug.is_some()
}

/// Whether this bug is enabled.
#[cfg(feature = "planted-bugs")]
pub(crate) fn is(bug: Bug) -> bool {
    PLANTED.load(std::sync::atomic::Ordering::Relaxed) == bug as u8
}

/// Always false without the `planted-bugs` feature.
#[cfg(not(feature = "planted-bugs"))]
pub(crate) const fn is(_bug: Bug) -> bool {
    false
}
