//! Prints tables with aligned columns.

/// Rows under a header; an empty cell shows as `-`.
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(header: &[&str]) -> Self {
        Self { rows: vec![header.iter().map(|cell| (*cell).to_owned()).collect()] }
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

    /// The header and the rows. Each cell but the last of its row is padded up to the next column.
    pub(crate) fn padded_cells(&self) -> Vec<Vec<String>> {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            self.rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();
        let padded = |row: &Vec<String>| {
            let pad = |(column, cell): (usize, &String)| {
                if column + 1 == row.len() { cell.clone() } else { format!("{cell:<width$}  ", width = widths[column]) }
            };
            row.iter().enumerate().map(pad).collect()
        };
        self.rows.iter().map(padded).collect()
    }
}
