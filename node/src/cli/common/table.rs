//! Formats text in columns.

use std::fmt;

/// Rows under headings, each column as wide as its widest cell.
#[derive(Debug)]
pub(crate) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(columns: &[&'static str]) -> Self {
        Self {
            rows: vec![columns.iter().map(ToString::to_string).collect()],
        }
    }

    /// Adds a row. An empty cell is shown as a dash, and a control character as a space.
    pub(crate) fn row(&mut self, cells: Vec<String>) {
        let clean = |cell: String| match cell.is_empty() {
            true => "-".to_owned(),
            false => cell.replace(char::is_control, " "),
        };
        self.rows.push(cells.into_iter().map(clean).collect());
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();
        for row in &self.rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                line.push_str(&format!("{cell:<width$}  "));
            }
            writeln!(f, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

/// Names with their values, one per line.
#[derive(Debug, Default)]
pub(crate) struct Facts {
    lines: Vec<(&'static str, String)>,
}

impl Facts {
    /// Adds a fact, unless its value is empty.
    pub(crate) fn add(mut self, name: &'static str, value: impl Into<String>) -> Self {
        let value = value.into();
        if !value.is_empty() {
            let value = value.replace(|c: char| c.is_control() && c != '\n', " ");
            self.lines.push((name, value));
        }
        self
    }

    /// Adds a fact that may be unknown.
    pub(crate) fn add_some(self, name: &'static str, value: Option<impl ToString>) -> Self {
        self.add(
            name,
            value.map_or_else(String::new, |value| value.to_string()),
        )
    }

    /// Adds a fact only if it matters now.
    pub(crate) fn add_if(
        self,
        matters: bool,
        name: &'static str,
        value: impl Into<String>,
    ) -> Self {
        if matters { self.add(name, value) } else { self }
    }
}

impl fmt::Display for Facts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = self.lines.iter().map(|(name, _)| name.len()).max();
        let width = width.unwrap_or(0) + 2;
        for (name, value) in &self.lines {
            for (index, line) in value.lines().enumerate() {
                let name = if index == 0 { name } else { "" };
                writeln!(f, "{name:<width$}{line}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_what_is_in_them() {
        let mut table = Table::new(&["NAME", "STATE"]);
        table.row(vec!["a-long-name".into(), "x\ny\u{1b}[2J".into()]);
        table.row(vec!["é".into(), String::new()]);
        assert_eq!(
            table.to_string(),
            "NAME         STATE\na-long-name  x y [2J\né            -\n"
        );
    }

    #[test]
    fn facts_without_a_value_are_left_out() {
        let facts = Facts::default()
            .add("a", "1")
            .add("bc", "")
            .add("def", "2\n3");
        assert_eq!(facts.to_string(), "a    1\ndef  2\n     3\n");
    }
}
