//! Shortens a failing script by delta debugging.

/// Removes ever smaller ranges of lines for as long as the remaining lines still fail. The search stops early
/// if `fails` returns `None`.
pub(super) fn shorten<T: Clone>(mut lines: Vec<T>, mut fails: impl FnMut(&[T]) -> Option<bool>) -> Vec<T> {
    // The last line is the one that failed, so it is always kept. Most failures need little else, so the
    // first attempt tries that line alone.
    let mut length = lines.len().saturating_sub(1);
    while length > 0 {
        let mut start = 0;
        while start + 1 < lines.len() {
            let end = (start + length).min(lines.len() - 1);
            let candidate = [&lines[..start], &lines[end..]].concat();
            match fails(&candidate) {
                Some(true) => lines = candidate,
                Some(false) => start = end,
                None => return lines,
            }
        }
        length = if length == 1 {
            0
        } else {
            length.min(lines.len()).div_ceil(2)
        };
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::shorten;

    #[test]
    fn keeps_only_the_lines_needed_to_fail() {
        let fails = |lines: &[u32]| Some([3, 17, 18].iter().all(|line| lines.contains(line)));
        assert_eq!(shorten((0..40).collect(), fails), [3, 17, 18, 39]);
        assert_eq!(shorten(vec![1, 2, 3], |_| None), [1, 2, 3]);
    }
}
