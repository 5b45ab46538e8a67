//! What the reader skipped or reinterpreted, grouped by reason so that a signed zone gives a short list.

use std::collections::BTreeMap;

/// Line numbers that one [`Note`] lists.
const MAX_LINES: usize = 1000;

/// What happened to the lines of a [`Note`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoteKind {
    /// Their records are not in the zone.
    Skipped,
    /// Their records are in the zone, but perhaps not as the author expects.
    Warning,
}

/// Lines of one file that were treated specially for one reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    /// What happened to them.
    pub kind: NoteKind,
    /// Why.
    pub reason: &'static str,
    /// The included file; `None` for the main file.
    pub file: Option<String>,
    /// The first thousand of the lines.
    pub lines: Vec<usize>,
    /// The number of lines.
    pub count: usize,
}

#[derive(Default)]
pub(super) struct Notes<'t> {
    /// Each note with the line that was added last.
    groups: BTreeMap<(NoteKind, Option<&'t str>, &'static str), (Note, usize)>,
}

impl<'t> Notes<'t> {
    pub(super) fn add(&mut self, kind: NoteKind, file: Option<&'t str>, line: usize, reason: &'static str) {
        let new = || Note {
            kind,
            reason,
            file: file.map(str::to_owned),
            lines: Vec::new(),
            count: 0,
        };
        let (note, last) = self
            .groups
            .entry((kind, file, reason))
            .or_insert_with(|| (new(), 0));
        if std::mem::replace(last, line) != line {
            note.count += 1;
            if note.lines.len() < MAX_LINES {
                note.lines.push(line);
            }
        }
    }

    pub(super) fn finish(self) -> Vec<Note> {
        self.groups.into_values().map(|(note, _)| note).collect()
    }
}
