//! Prints tables with aligned columns.

mod fit;

/// The space between two columns.
const GAP: &str = "  ";

/// Rows under a header; an empty cell shows as `-`.
#[derive(Clone)]
pub(crate) struct TextTable {
    rows: Vec<Vec<String>>,
    optional: &'static [&'static str],
}

impl TextTable {
    pub(crate) fn new(header: &[&str]) -> Self {
        Self { rows: vec![header.iter().map(|cell| (*cell).to_owned()).collect()], optional: &[] }
    }

    /// Names the columns that a narrow terminal may hide, the least important first.
    pub(crate) fn with_optional(self, optional: &'static [&'static str]) -> Self {
        Self { optional, ..self }
    }

    pub(crate) fn row(&mut self, cells: Vec<String>) {
        let cells = cells.into_iter().map(|cell| if cell.is_empty() { "-".to_owned() } else { cell });
        self.rows.push(cells.collect());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.len() < 2
    }

    /// Removes the column with this header.
    pub(crate) fn remove_column(&mut self, header: &str) {
        let Some(column) = self.rows[0].iter().position(|cell| cell == header) else { return };
        for row in self.rows.iter_mut().filter(|row| column < row.len()) {
            row.remove(column);
        }
    }

    /// The length of the longest line, in characters.
    pub(crate) fn width(&self) -> usize {
        self.lines().iter().map(|line| line.chars().count()).max().unwrap_or(0)
    }

    /// The lines, without white space at their ends.
    pub(crate) fn lines(&self) -> Vec<String> {
        self.padded_cells().iter().map(|row| row.concat().trim_end().to_owned()).collect()
    }

    fn column_widths(&self) -> Vec<usize> {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            self.rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        (0..columns).map(width).collect()
    }

    /// The header and the rows. Each cell but the last of its row is padded up to the next column.
    pub(crate) fn padded_cells(&self) -> Vec<Vec<String>> {
        let widths = self.column_widths();
        let padded = |row: &Vec<String>| {
            let pad = |(column, cell): (usize, &String)| {
                if column + 1 == row.len() {
                    cell.clone()
                } else {
                    format!("{cell:<width$}{GAP}", width = widths[column])
                }
            };
            row.iter().enumerate().map(pad).collect()
        };
        self.rows.iter().map(padded).collect()
    }
}
