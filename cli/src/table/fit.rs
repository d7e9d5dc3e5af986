//! Fits a table into a terminal. A value is never cut short, since people copy names and addresses from it.

use super::{GAP, TextTable};
use crate::terminal::wrap;

/// Cells up to this length stay on one line, so that a number keeps its unit.
const SHORT_CELL: usize = 18;

impl TextTable {
    /// Wraps long cells, and hides optional columns if that is not enough. Returns the result and the hidden headers.
    pub(crate) fn fit(&self, width: usize) -> Option<(Self, Vec<&'static str>)> {
        let mut table = self.clone();
        let mut optional = self.optional.iter().filter(|header| self.rows[0].iter().any(|cell| cell == *header));
        let mut hidden = Vec::new();

        loop {
            if let Some(widths) = table.narrowed_widths(width) {
                return Some((table.wrapped(&widths), hidden));
            }

            let header = optional.next()?;
            table.remove_column(header);
            hidden.push(*header);
        }
    }

    /// Takes space from the widest columns until the table fits.
    fn narrowed_widths(&self, width: usize) -> Option<Vec<usize>> {
        let mut widths = self.column_widths();
        let least = self.wrapped(&vec![SHORT_CELL; widths.len()]).column_widths();
        let gaps = GAP.len() * widths.len().saturating_sub(1);

        while widths.iter().sum::<usize>() + gaps > width {
            let reducible = (0..widths.len()).filter(|&column| widths[column] > least[column]);
            let widest = reducible.max_by_key(|&column| widths[column])?;
            widths[widest] -= 1;
        }
        Some(widths)
    }

    /// Continues long cells in further rows.
    fn wrapped(&self, widths: &[usize]) -> Self {
        let mut rows = Vec::new();
        for row in &self.rows {
            let cells: Vec<_> = row.iter().zip(widths).map(|(cell, &width)| wrap(cell, width, width)).collect();
            let height = cells.iter().map(Vec::len).max().unwrap_or(0);
            for line in 0..height {
                rows.push(cells.iter().map(|cell| cell.get(line).cloned().unwrap_or_default()).collect());
            }
        }
        Self { rows, optional: self.optional }
    }

    /// The lines of a table that cannot be made to fit: a block for each row, with a line for each column.
    pub(crate) fn blocks(&self, width: usize) -> Vec<String> {
        let headers = &self.rows[0];
        let indent = headers.iter().map(String::len).max().unwrap_or(0) + GAP.len();
        let available = width.saturating_sub(indent);

        let mut lines = Vec::new();
        for row in &self.rows[1..] {
            if !lines.is_empty() {
                lines.push(String::new());
            }
            for (header, cell) in headers.iter().zip(row) {
                let labels = std::iter::once(header.as_str()).chain(std::iter::repeat(""));
                lines.extend(
                    labels.zip(wrap(cell, available, available)).map(|(label, text)| format!("{label:<indent$}{text}")),
                );
            }
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> TextTable {
        let mut table = TextTable::new(&["NAME", "ADDRESSES", "SENT"]).with_optional(&["ABSENT", "SENT"]);
        table.row(["web", "10.42.1.5, fd42:0:0:1::5", "4 KiB"].map(str::to_owned).to_vec());
        table
    }

    #[test]
    fn narrower_terminal_gets_wrapped_cells_then_fewer_columns_then_blocks() {
        let lines = |width| table().fit(width).unwrap().0.lines();
        assert_eq!(lines(37), table().lines());
        assert_eq!(lines(36), ["NAME  ADDRESSES      SENT", "web   10.42.1.5,     4 KiB", "      fd42:0:0:1::5"]);
        assert_eq!(table().fit(25).unwrap().1, ["SENT"]);
        assert!((19..40).all(|width| lines(width).iter().all(|line| line.len() <= width)));

        assert!(table().fit(18).is_none());
        let block = ["NAME       web", "ADDRESSES  10.42.1.5,", "           fd42:0:0:1::5", "SENT       4 KiB"];
        assert_eq!(table().blocks(24), block);
    }
}
