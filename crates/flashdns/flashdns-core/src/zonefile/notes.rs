//! Notes on the lines that the reader skipped or reinterpreted. They are grouped by reason, so that even a
//! signed zone produces a short list.

use std::collections::BTreeMap;

/// Maximum number of line numbers listed in one [`Note`].
const MAX_LINES: usize = 1000;

/// How the lines of a [`Note`] were treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoteKind {
    /// The records were not imported.
    Skipped,
    /// The records were imported, but perhaps not as the author expects.
    Warning,
}

/// A group of lines in one file that were skipped or reinterpreted for the same reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Note {
    pub kind: NoteKind,
    pub reason: &'static str,
    /// The included file; `None` for the main file.
    pub file: Option<String>,
    /// The line numbers, limited to the first 1000.
    pub lines: Vec<usize>,
    /// The total number of lines.
    pub count: usize,
}

#[derive(Default)]
pub(super) struct Notes<'t> {
    /// Each note with its most recently added line, which prevents counting a line twice.
    groups: BTreeMap<(NoteKind, Option<&'t str>, &'static str), (Note, usize)>,
}

impl<'t> Notes<'t> {
    pub(super) fn add(&mut self, kind: NoteKind, file: Option<&'t str>, line: usize, reason: &'static str) {
        let new_note = || Note {
            kind,
            reason,
            file: file.map(str::to_owned),
            lines: Vec::new(),
            count: 0,
        };
        let (note, last_line) = self
            .groups
            .entry((kind, file, reason))
            .or_insert_with(|| (new_note(), 0));
        // Line numbers start at 1, so a new note's 0 matches no line.
        if *last_line != line {
            *last_line = line;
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
