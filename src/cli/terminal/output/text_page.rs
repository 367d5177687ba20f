//! Lays out a result as human-readable text, with aligned fields and tables.

use comfy_table::{ColumnConstraint, Table, Width, presets};

use super::{TableRow, escape_control_chars};

mod columns;

/// Field names are aligned up to this width.
const MAX_NAME_WIDTH: usize = 24;

/// Builds the text output of one result.
#[derive(Debug)]
pub struct TextPage {
    text: String,
    /// Fields that are buffered until the width of their names is known.
    fields: Vec<(String, String)>,
    /// Whether the output goes to a terminal rather than a pipe or file.
    terminal: bool,
    /// Whether headers are bold.
    pub(crate) bold: bool,
    /// The maximum width of a table, in columns. Tables drop columns to fit it.
    pub width: Option<usize>,
}

impl TextPage {
    /// Creates a page without styling, as for a pipe or a file.
    pub fn plain() -> Self {
        Self {
            text: String::new(),
            fields: Vec::new(),
            terminal: false,
            bold: false,
            width: None,
        }
    }

    /// Creates a page that has bold headers, and escapes control characters even in documents.
    pub fn for_terminal() -> Self {
        Self {
            terminal: true,
            bold: true,
            ..Self::plain()
        }
    }

    /// Adds a labeled value, unless the value is empty.
    pub fn field(&mut self, name: &str, value: impl ToString) {
        let value = value.to_string();
        if !value.is_empty() {
            self.fields
                .push((name.to_owned(), escape_control_chars(&value).into_owned()));
        }
    }

    /// Adds a table, after a blank line if there is text above it. A table without rows shows only
    /// its header.
    pub fn table(&mut self, columns: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        self.flush_fields();
        self.blank_line();

        let (columns, rows) = columns::without_unused(columns, rows.into_iter().collect());
        let rows: Vec<Vec<String>> = rows
            .into_iter()
            .map(|row| row.into_iter().map(display_cell).collect())
            .collect();
        let fitted = columns::fit_to_width(&columns, &rows, self.width);
        let kept: Vec<_> = fitted.iter().map(|column| column.index).collect();

        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(kept.iter().map(|column| columns[*column]));
        for row in &rows {
            table.add_row(kept.iter().filter_map(|column| row.get(*column)));
        }

        for (column, fitted) in table.column_iter_mut().zip(&fitted) {
            column.set_padding((0, 2));
            if let Some(width) = fitted
                .wrap
                .and_then(|wrap| u16::try_from(wrap + columns::GAP).ok())
            {
                column.set_constraint(ColumnConstraint::Absolute(Width::Fixed(width)));
            }
        }

        for (number, line) in table.lines().enumerate() {
            let line = line.trim_end();
            if number == 0 && self.bold {
                self.text.push_str(&format!("\x1b[1m{line}\x1b[0m\n"));
            } else {
                self.text.push_str(&format!("{line}\n"));
            }
        }

        let hidden: Vec<_> = (0..columns.len())
            .filter(|column| !kept.contains(column))
            .collect();
        if !hidden.is_empty() {
            let names: Vec<_> = hidden
                .iter()
                .map(|column| columns[*column].to_lowercase())
                .collect();
            self.text.push_str(&format!(
                "(use -o wide to also show: {})\n",
                names.join(", ")
            ));
        }
    }

    /// Adds a table with one row for each item, followed by the items' notes.
    pub fn rows<T: TableRow>(&mut self, items: &[T]) {
        self.table(T::COLUMNS, items.iter().map(T::cells));
        for item in items {
            item.render_notes(self);
        }
    }

    /// Adds lines as plain text.
    pub fn lines<S: AsRef<str>>(&mut self, lines: impl IntoIterator<Item = S>) {
        self.flush_fields();
        for line in lines {
            self.text.push_str(&escape_control_chars(line.as_ref()));
            self.text.push('\n');
        }
    }

    /// Adds a document that may be redirected to a file. Control characters are escaped only on a
    /// terminal.
    pub fn document(&mut self, text: &str) {
        self.flush_fields();
        self.text.push_str(&if self.terminal {
            escape_control_chars(text)
        } else {
            text.into()
        });
        if !text.ends_with('\n') {
            self.text.push('\n');
        }
    }

    pub fn finish(mut self) -> String {
        self.flush_fields();
        self.text
    }

    fn flush_fields(&mut self) {
        let fields = std::mem::take(&mut self.fields);
        if fields.is_empty() {
            return;
        }

        self.blank_line();
        let width = fields
            .iter()
            .map(|(name, _)| name.len())
            .max()
            .unwrap_or_default()
            .min(MAX_NAME_WIDTH);

        for (name, value) in fields {
            let mut lines = value.lines();
            self.text.push_str(&format!(
                "{name:width$}  {}\n",
                lines.next().unwrap_or_default()
            ));
            for line in lines {
                self.text.push_str(&format!("{:width$}  {line}\n", ""));
            }
        }
    }

    fn blank_line(&mut self) {
        if !self.text.is_empty() {
            self.text.push('\n');
        }
    }
}

fn display_cell(cell: String) -> String {
    if cell.is_empty() {
        "-".into()
    } else {
        escape_control_chars(&cell).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_aligned_and_empty_ones_omitted() {
        let mut page = TextPage::plain();
        page.field("group", "demo");
        page.field("customer", "");
        page.field("leader", "agt-1\nagt-2");
        page.table(
            &["A", "B"],
            [
                vec!["1".into(), String::new()],
                vec!["long".into(), "x".into()],
            ],
        );
        assert_eq!(
            page.finish(),
            "group   demo\nleader  agt-1\n        agt-2\n\nA     B\n1     -\nlong  x\n"
        );
    }

    #[test]
    fn metadata_column_is_shown_only_if_a_row_uses_it() {
        let mut page = TextPage::plain();
        let row = |cells: [&str; 3]| cells.map(String::from).to_vec();
        page.table(
            &["A", "DISPLAY NAME", "LABELS"],
            [row(["1", "", "a=b"]), row(["2", "", ""])],
        );
        assert_eq!(page.finish(), "A  LABELS\n1  a=b\n2  -\n");
    }

    #[test]
    fn untrusted_text_is_escaped_on_terminal() {
        const NAME: &str = "a\u{1b}[2J";
        let mut page = TextPage::for_terminal();
        page.field("name", NAME);
        page.table(&["NAME"], [vec![NAME.into()]]);
        page.lines([NAME]);
        page.document(NAME);
        let text = page.finish().replace("\u{1b}[1mNAME\u{1b}[0m", "");
        assert!(
            !text.contains('\u{1b}') && text.matches("a\\u001b[2J").count() == 4,
            "{text:?}"
        );
        let mut file = TextPage::plain();
        file.document(NAME);
        assert_eq!(file.finish(), format!("{NAME}\n"));
    }

    #[test]
    fn long_detail_is_wrapped_to_the_terminal_width() {
        let mut page = TextPage::plain();
        page.width = Some(40);
        page.table(
            &["AGENT", "CHECK", "DETAIL"],
            [vec!["a".into(), "db".into(), "word ".repeat(30)]],
        );
        let text = page.finish();
        assert!(
            text.lines().all(|line| line.len() <= 40) && text.matches("word").count() == 30,
            "{text}"
        );
    }

    #[test]
    fn long_ids_are_never_cut() {
        let mut page = TextPage::for_terminal();
        let id = "agt-".repeat(60);
        page.table(&["ID"], [vec![id.clone()]]);
        assert!(page.finish().contains(&id));
    }
}
