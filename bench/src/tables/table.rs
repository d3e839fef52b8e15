//! Markdown tables and human-readable number formatting.

use std::fmt::Display;

/// A table that is built row by row.
pub(super) struct Table(String);

impl Table {
    /// Creates a table with the given headings.
    pub(super) fn new(headings: &[&str]) -> Self {
        let mut table = Self(String::new());
        table.write_line(headings);
        table.write_line(&vec!["---"; headings.len()]);
        table
    }

    /// Adds a row with its name and one cell per remaining column.
    pub(super) fn add_row(&mut self, name: &str, cells: impl IntoIterator<Item = String>) {
        let row: Vec<String> = std::iter::once(name.to_owned()).chain(cells).collect();
        self.write_line(&row);
    }

    pub(super) fn finish(self) -> String {
        self.0
    }

    fn write_line<T: Display>(&mut self, cells: &[T]) {
        for cell in cells {
            self.0 += &format!("| {cell} ");
        }
        self.0 += "|\n";
    }
}

/// Formats a number with three or more significant digits and thousands separators.
pub(super) fn format_number(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_owned(),
        ..0.01 => trim_zeros(format!("{value:.4}")),
        ..10.0 => trim_zeros(format!("{value:.2}")),
        ..100.0 => trim_zeros(format!("{value:.1}")),
        _ => with_commas(&format!("{value:.0}")),
    }
}

fn trim_zeros(digits: String) -> String {
    digits
        .trim_end_matches('0')
        .trim_end_matches('.')
        .to_owned()
}

fn with_commas(digits: &str) -> String {
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_numbers_compactly() {
        let formatted = [
            0.0,
            0.0003,
            0.5,
            1.0,
            1.334,
            42.24,
            100.4,
            1234.0,
            1_234_567.0,
        ]
        .map(format_number);
        assert_eq!(
            formatted,
            [
                "0",
                "0.0003",
                "0.5",
                "1",
                "1.33",
                "42.2",
                "100",
                "1,234",
                "1,234,567"
            ]
        );
    }

    #[test]
    fn renders_markdown_table() {
        let mut table = Table::new(&["", "b"]);
        table.add_row("x", ["1".to_owned()]);
        assert_eq!(table.finish(), "|  | b |\n| --- | --- |\n| x | 1 |\n");
    }
}
