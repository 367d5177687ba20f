//! Fits a table to the terminal width by dropping columns and wrapping free text.
//!
//! Columns are ranked by heading, so that a column has the same priority in every table.

/// Spaces between two columns.
pub(super) const GAP: usize = 2;
/// Number of leading columns that identify a row, and so are never dropped.
const IDENTIFYING: usize = 2;
/// Free text is never wrapped to less than this width.
const MIN_WRAP_WIDTH: usize = 24;

/// The most important columns, which are never dropped.
const ESSENTIAL: &[&str] = &[
    "ACTOR",
    "AUTH",
    "CUSTOMER",
    "DECISION",
    "DETAIL",
    "EXPIRES",
    "FAILED",
    "HEALTHY",
    "INTERRUPTED",
    "LAST ERROR",
    "LISTEN",
    "MAX GAP",
    "OUTCOME",
    "REACHABLE",
    "REASON",
    "RECOVERY",
    "RESULT",
    "RETAINED",
    "ROLE",
    "SESSIONS",
    "STATE",
    "STATUS",
    "TYPE",
    "VERSION",
];
/// Columns that are dropped before all others.
const MINOR: &[&str] = &[
    "ATTEMPTS",
    "CREATED",
    "DESCRIPTION",
    "ENROLLED",
    "GATEWAY URLS",
    "GENERATION",
    "POLICY",
    "RECEIVED",
    "REVISION",
    "SENT",
    "SOURCE",
];
/// Columns of unbounded length. They are wrapped before any column is dropped to make room for
/// them.
const FREE_TEXT: &[&str] = &[
    "ALLOWED RESOURCES",
    "CHANGE",
    "DETAIL",
    "GROUPS",
    "LAST ERROR",
    "OUTCOME",
    "PROBLEM",
    "REASON",
];

/// Columns that are omitted if no row has a value for them.
const OPTIONAL: &[&str] = &[
    "DISPLAY NAME",
    "EXTERNAL ID",
    "GATEWAY URLS",
    "LABELS",
    "ROUTING LABELS",
];

/// Removes the optional columns that are empty in every row.
pub(super) fn without_unused<'a>(
    headings: &[&'a str],
    mut rows: Vec<Vec<String>>,
) -> (Vec<&'a str>, Vec<Vec<String>>) {
    let mut headings = headings.to_vec();
    for index in (0..headings.len()).rev() {
        let is_empty = |row: &Vec<String>| row.get(index).is_some_and(String::is_empty);
        if OPTIONAL.contains(&headings[index]) && rows.iter().all(is_empty) {
            headings.remove(index);
            rows.iter_mut().for_each(|row| drop(row.remove(index)));
        }
    }
    (headings, rows)
}

/// A column to print.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FittedColumn {
    pub(super) index: usize,
    /// The width at which its cells wrap, if they do.
    pub(super) wrap: Option<usize>,
}

/// Returns the columns to print within `width`, in their original order.
///
/// Minor columns are dropped first, then columns with the same value in every row, then the rest,
/// each from right to left. The result is wider than `width` only if the identifying and essential
/// columns do not fit.
pub(super) fn fit_to_width(
    headings: &[&str],
    rows: &[Vec<String>],
    width: Option<usize>,
) -> Vec<FittedColumn> {
    let mut kept: Vec<usize> = (0..headings.len()).collect();
    let Some(width) = width else {
        return kept
            .into_iter()
            .map(|index| FittedColumn { index, wrap: None })
            .collect();
    };
    let full_width = |index: usize| {
        let lines = rows
            .iter()
            .filter_map(|row| row.get(index))
            .flat_map(|cell| cell.lines());
        lines
            .chain([headings[index]])
            .map(|line| line.chars().count())
            .max()
            .unwrap_or_default()
    };
    let full: Vec<_> = kept.iter().map(|index| full_width(*index)).collect();
    let is_in = |list: &[&str], index: usize| list.contains(&headings[index]);
    let narrowest = |index: usize| {
        if is_in(FREE_TEXT, index) {
            full[index].min(MIN_WRAP_WIDTH)
        } else {
            full[index]
        }
    };
    let total = |kept: &[usize]| {
        kept.iter()
            .map(|index| narrowest(*index) + GAP)
            .sum::<usize>()
            .saturating_sub(GAP)
    };
    let is_uniform = |index: usize| {
        rows.len() > 1
            && rows
                .windows(2)
                .all(|pair| pair[0].get(index) == pair[1].get(index))
    };
    while total(&kept) > width {
        let optional = kept
            .iter()
            .copied()
            .filter(|index| *index >= IDENTIFYING && !is_in(ESSENTIAL, *index));
        let Some(dropped) =
            optional.max_by_key(|index| (is_in(MINOR, *index), is_uniform(*index), *index))
        else {
            break;
        };
        kept.retain(|index| *index != dropped);
    }
    let mut spare = width.saturating_sub(total(&kept));
    let column = |index: usize| {
        let extra = spare.min(full[index] - narrowest(index));
        spare -= extra;
        FittedColumn {
            index,
            wrap: Some(narrowest(index) + extra).filter(|wrap| *wrap < full[index]),
        }
    };
    kept.into_iter().map(column).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows<const N: usize>(rows: &[[&str; N]]) -> Vec<Vec<String>> {
        rows.iter()
            .map(|row| row.map(str::to_owned).to_vec())
            .collect()
    }

    #[test]
    fn minor_then_uniform_columns_are_dropped_first() {
        let headings = ["NAME", "GROUP", "CREATED", "WEIGHT", "RTT", "STATE"];
        let rows = rows(&[
            ["db", "site", "1h", "100", "1", "Down"],
            ["web", "site", "2h", "100", "2", "Down"],
        ]);
        let kept = |width| {
            fit_to_width(&headings, &rows, width)
                .iter()
                .map(|column| column.index)
                .collect::<Vec<_>>()
        };
        assert_eq!(kept(None), [0, 1, 2, 3, 4, 5]);
        assert_eq!(kept(Some(40)), [0, 1, 2, 3, 4, 5]);
        assert_eq!(kept(Some(39)), [0, 1, 3, 4, 5]);
        assert_eq!(
            kept(Some(30)),
            [0, 1, 4, 5],
            "the weight is the same in both rows"
        );
        assert_eq!(
            kept(Some(1)),
            [0, 1, 5],
            "the state is kept although it is uniform and last"
        );
    }

    #[test]
    fn free_text_wraps_instead_of_displacing_columns() {
        let long = "word ".repeat(30);
        let fitted = fit_to_width(
            &["AGENT", "CHECK", "SINCE", "DETAIL"],
            &rows(&[["a", "db", "1h", &long]]),
            Some(80),
        );
        assert_eq!(
            fitted.iter().map(|column| column.wrap).collect::<Vec<_>>(),
            [None, None, None, Some(59)]
        );
    }

    #[test]
    fn multiline_cell_is_as_wide_as_its_longest_line() {
        assert_eq!(
            fit_to_width(&["A", "B", "C"], &rows(&[["1", "2", "one\ntwo"]]), Some(9)).len(),
            3
        );
    }
}
