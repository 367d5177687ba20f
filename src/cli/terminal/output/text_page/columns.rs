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
        if OPTIONAL.contains(&headings[index])
            && rows
                .iter()
                .all(|row| row.get(index).is_some_and(String::is_empty))
        {
            headings.remove(index);
            for row in &mut rows {
                row.remove(index);
            }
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
    let Some(width) = width else {
        return (0..headings.len())
            .map(|index| FittedColumn { index, wrap: None })
            .collect();
    };

    let mut kept: Vec<_> = headings
        .iter()
        .enumerate()
        .map(|(index, heading)| MeasuredColumn::new(index, heading, rows))
        .collect();
    while narrowest_table_width(&kept) > width {
        let droppable = kept
            .iter()
            .enumerate()
            .filter(|(_, column)| column.is_droppable);
        let Some((position, _)) =
            droppable.max_by_key(|(_, column)| (column.is_minor, column.is_uniform, column.index))
        else {
            break;
        };
        kept.remove(position);
    }

    let mut spare = width.saturating_sub(narrowest_table_width(&kept));
    let mut fitted = Vec::new();
    for column in kept {
        let extra = spare.min(column.full_width - column.min_width);
        spare -= extra;

        let granted = column.min_width + extra;
        let wrap = if granted < column.full_width {
            Some(granted)
        } else {
            None
        };
        fitted.push(FittedColumn {
            index: column.index,
            wrap,
        });
    }
    fitted
}

fn narrowest_table_width(columns: &[MeasuredColumn]) -> usize {
    let padded: usize = columns.iter().map(|column| column.min_width + GAP).sum();
    padded.saturating_sub(GAP)
}

/// How much room a column needs, and how readily it is dropped.
struct MeasuredColumn {
    index: usize,
    full_width: usize,
    /// Less than `full_width` if the text can be wrapped.
    min_width: usize,
    is_droppable: bool,
    is_minor: bool,
    /// Whether there are several rows, all with the same value.
    is_uniform: bool,
}

impl MeasuredColumn {
    fn new(index: usize, heading: &str, rows: &[Vec<String>]) -> Self {
        let full_width = rows
            .iter()
            .filter_map(|row| row.get(index))
            .flat_map(|cell| cell.lines())
            .chain([heading])
            .map(|line| line.chars().count())
            .max()
            .unwrap_or_default();
        let min_width = if FREE_TEXT.contains(&heading) {
            full_width.min(MIN_WRAP_WIDTH)
        } else {
            full_width
        };

        Self {
            index,
            full_width,
            min_width,
            is_droppable: index >= IDENTIFYING && !ESSENTIAL.contains(&heading),
            is_minor: MINOR.contains(&heading),
            is_uniform: rows.len() > 1
                && rows
                    .windows(2)
                    .all(|pair| pair[0].get(index) == pair[1].get(index)),
        }
    }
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
