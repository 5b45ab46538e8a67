//! Lays out tables. No cell can make a table panic, or make every row wide.

use console::measure_text_width;

use super::escape::escape;

/// Maximum number of characters of a cell that are printed. JSON and YAML have the whole value.
const MAX_CELL_CHARS: usize = 1000;
/// Maximum width to which a column is padded. A wider cell shifts only the rest of its own row.
const MAX_COLUMN_WIDTH: usize = 100;
/// Maximum number of items that [`list_cell`] names.
const MAX_LISTED_ITEMS: usize = 8;

/// Formats a table with aligned columns and no borders, so that tools such as `awk` can process it.
pub(crate) fn table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let headings = header.iter().map(|heading| printable(&heading.to_uppercase()));
    let mut all_rows = vec![Vec::from_iter(headings)];
    all_rows.extend(rows.map(|row| row.iter().map(|cell| printable(cell)).collect()));

    let mut widths = vec![0; header.len()];
    for row in &all_rows {
        for (cell, width) in row.iter().zip(&mut widths) {
            *width = measure_text_width(cell).clamp(*width, MAX_COLUMN_WIDTH);
        }
    }
    let lines = all_rows.iter().map(|row| format_row(row, &widths));
    Vec::from_iter(lines).join("\n")
}

fn format_row(cells: &[String], widths: &[usize]) -> String {
    let mut line = String::new();
    for (cell, width) in cells.iter().zip(widths) {
        let padding = width.saturating_sub(measure_text_width(cell));
        line.push_str(cell);
        line.push_str(&" ".repeat(padding + 2));
    }
    line.trim_end().to_owned()
}

/// Shortens and escapes a cell.
fn printable(cell: &str) -> String {
    let Some((end, _)) = cell.char_indices().nth(MAX_CELL_CHARS) else {
        return escape(cell);
    };
    let (kept, omitted) = cell.split_at(end);
    format!(
        "{}... ({} more characters)",
        escape(kept),
        omitted.chars().count()
    )
}

/// Formats a list for a cell: its items, or their count if there are many, as in `4000 members`.
pub(crate) fn list_cell<T: AsRef<str>>(items: &[T], separator: &str, plural: &str) -> String {
    if items.len() > MAX_LISTED_ITEMS {
        return format!("{} {plural}", items.len());
    }
    Vec::from_iter(items.iter().map(AsRef::as_ref)).join(separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_columns(first_cells: &[&str]) -> String {
        let rows = first_cells
            .iter()
            .map(|cell| vec![(*cell).to_owned(), "x".to_owned()]);
        table(&["a", "b"], rows)
    }

    #[test]
    fn a_huge_cell_is_cut_and_does_not_widen_other_rows() {
        let text = two_columns(&[&"é".repeat(70_000), "short"]);
        let lines: Vec<&str> = text.lines().collect();
        assert!(
            lines[1].ends_with("é... (69000 more characters)  x"),
            "{}",
            lines[1]
        );
        assert_eq!(lines[2].len(), MAX_COLUMN_WIDTH + "  x".len());
    }

    #[test]
    fn wide_and_combining_characters_stay_aligned() {
        assert_eq!(
            two_columns(&["田中", "e\u{301}", "abc"]),
            "A     B\n田中  x\ne\u{301}     x\nabc   x"
        );
    }

    #[test]
    fn a_long_list_becomes_a_count() {
        assert_eq!(list_cell(&["a", "b"], " ", "members"), "a b");
        assert_eq!(list_cell(&["a"; 4000], " ", "members"), "4000 members");
    }

    #[test]
    fn rows_have_no_trailing_blanks() {
        let text = table(
            &["name", "state"],
            [vec!["a".to_owned(), String::new()]].into_iter(),
        );
        assert_eq!(text, "NAME  STATE\na");
    }
}
