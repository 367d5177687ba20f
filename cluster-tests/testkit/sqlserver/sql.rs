//! Executes the mock server's statements: `SELECT` of literals and a few functions, `WAITFOR` and
//! `RAISERROR`. All others are no-ops.

use std::collections::HashMap;

use super::{
    SqlLogin,
    parts::{Parts, done, error, short_text, wide},
};

const COUNTS: u16 = 0x10;
const MORE: u16 = 1;
const VERSION: &str = "Microsoft SQL Server 2022 (a test server of Warren) - 16.0.1000.0";

/// A statement with its parameters.
pub(super) struct Asked<'a> {
    sql: String,
    login: &'a SqlLogin,
    parameters: Vec<(String, Value)>,
}

#[derive(Clone)]
enum Value {
    Number(i32),
    Text(String),
}

impl<'a> Asked<'a> {
    pub(super) fn new(sql: &str, login: &'a SqlLogin) -> Self {
        Self { sql: sql.to_owned(), login, parameters: Vec::new() }
    }

    /// Returns the encoded result of the last `SELECT`, or an error token. Returns `None` if the statement
    /// blocks until canceled.
    fn rows(&self) -> Option<Result<Vec<u8>, Vec<u8>>> {
        let lower = self.sql.to_lowercase();
        if lower.contains("waitfor") {
            return None;
        }
        if lower.contains("raiserror") {
            return Some(Err(error(50_000, 16, "as you wish")));
        }
        let Some(at) = lower.rfind("select ") else { return Some(Ok(Vec::new())) };
        let mut list = self.sql[at + 7..].split([';', '\n']).next().unwrap_or_default().trim();
        let mut count = 1;
        if let Some(rest) = lower[at + 7..].strip_prefix("top ") {
            count = rest.split(' ').next().and_then(|count| count.parse().ok()).unwrap_or(1);
            list = list[4..].split_once(' ').map_or("", |(_, list)| list);
        }
        let columns: Vec<_> = list.split(',').map(|column| self.value(column.trim())).collect();
        Some(Ok(table(&columns, count)))
    }

    fn value(&self, column: &str) -> (String, Value) {
        let lower = column.to_lowercase();
        let (what, name) = lower.split_once(" as ").unwrap_or((&lower, ""));
        let what = what.trim();
        let value = match what {
            "db_name()" => Value::Text(self.login.database.clone()),
            "suser_sname()" | "system_user" | "user_name()" => Value::Text(self.login.user.clone()),
            "program_name()" | "app_name()" => Value::Text(self.login.program.clone()),
            "@@version" => Value::Text(VERSION.to_owned()),
            "@@spid" => Value::Number(51),
            what if what.starts_with("space(") => {
                let count = what[6..].trim_end_matches(')').parse().unwrap_or_default();
                Value::Text(" ".repeat(count))
            }
            what => match self.parameters.iter().find(|(name, _)| name.to_lowercase() == what) {
                Some((_, value)) => value.clone(),
                None => match what.parse() {
                    Ok(number) => Value::Number(number),
                    Err(_) => Value::Text(column.trim_matches(['N', '\'']).to_owned()),
                },
            },
        };
        (name.trim_matches(['[', ']', '"']).to_owned(), value)
    }
}

fn table(columns: &[(String, Value)], count: usize) -> Vec<u8> {
    let width = u16::try_from(columns.len()).unwrap_or(u16::MAX);
    let (mut table, mut row) = ([&[0x81][..], &width.to_le_bytes()].concat(), vec![0xd1]);
    for (name, value) in columns {
        // No user type; nullable.
        table.extend([0, 0, 0, 0, 1, 0]);
        match value {
            Value::Number(number) => {
                table.extend([0x26, 4]);
                row.push(4);
                row.extend(number.to_le_bytes());
            }
            Value::Text(text) => {
                table.extend([0xe7, 0x40, 0x1f, 9, 4, 0xd0, 0, 0x34]);
                let bytes = wide(text);
                row.extend(u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_le_bytes());
                row.extend(bytes);
            }
        }
        table.extend(short_text(name));
    }
    table.extend(row.repeat(count));
    table.extend(u64::try_from(count).unwrap_or_default().to_le_bytes());
    table
}

/// Splits off the trailing row count. Returns the result set, the DONE status and the count.
fn counted(mut table: Vec<u8>) -> (Vec<u8>, u16, u64) {
    let Some(at) = table.len().checked_sub(8) else { return (table, 0, 0) };
    let count = table.split_off(at);
    (table, COUNTS, u64::try_from(Parts(&count).number(8)).unwrap_or_default())
}

pub(super) fn batch(asked: &Asked<'_>) -> Option<Vec<u8>> {
    Some(match asked.rows()? {
        Ok(table) => {
            let (rows, status, count) = counted(table);
            [rows, done(0xfd, status, count)].concat()
        }
        Err(error) => [error, done(0xfd, 2, 0)].concat(),
    })
}

/// Executes an RPC request for one of the system procedures that drivers use for parameterized statements.
pub(super) fn call(
    body: &[u8],
    login: &SqlLogin,
    prepared: &mut HashMap<i32, (String, String)>,
) -> Option<Vec<u8>> {
    let mut parts = Parts(body);
    let procedure = match parts.number(2) {
        0xffff => parts.number(2),
        letters => match &*parts.text(letters).to_lowercase() {
            "sp_executesql" => 10,
            "sp_prepare" => 11,
            "sp_execute" => 12,
            "sp_prepexec" => 13,
            _ => 0,
        },
    };
    parts.take(2);
    let mut given = Vec::new();
    while !parts.0.is_empty() {
        let Some(parameter) = parameter(&mut parts) else { break };
        given.push(parameter);
    }
    let words = |number: usize| match given.get(number) {
        Some((_, Value::Text(text))) => text.clone(),
        _ => String::new(),
    };
    let handle = i32::try_from(prepared.len() + 1).unwrap_or(i32::MAX);
    // The statement and its parameter list, the number of leading arguments to skip, and whether to return a
    // handle.
    let ((sql, names), used, is_kept) = match procedure {
        10 => ((words(0), words(1)), 2, false),
        11 | 13 => {
            let statement = (words(2), words(1));
            prepared.insert(handle, statement.clone());
            if procedure == 13 { (statement, 3, true) } else { (Default::default(), given.len(), true) }
        }
        12 => {
            let handle = match given.first() {
                Some((_, Value::Number(handle))) => *handle,
                _ => 0,
            };
            (prepared.get(&handle).cloned().unwrap_or_default(), 1, false)
        }
        _ => (Default::default(), given.len(), false),
    };
    let names = names.split([',', ' ']).filter(|word| word.starts_with('@'));
    let values = given.into_iter().skip(used).map(|(_, value)| value);
    let parameters = names.map(str::to_owned).zip(values).collect();
    let mut answer = match (Asked { sql, login, parameters }).rows()? {
        Ok(table) => {
            let (rows, status, count) = counted(table);
            [rows, done(0xff, status | MORE, count)].concat()
        }
        Err(error) => [error, done(0xff, 2 | MORE, 0)].concat(),
    };
    answer.extend([0x79, 0, 0, 0, 0]);
    if is_kept {
        let name = short_text("");
        answer.extend([&[0xac, 0, 0][..], &name, &[1, 0, 0, 0, 0, 0, 0, 0x26, 4, 4]].concat());
        answer.extend(handle.to_le_bytes());
    }
    answer.extend(done(0xfe, 0, 0));
    Some(answer)
}

/// Reads one RPC parameter. Returns `None` for an unsupported type.
fn parameter(parts: &mut Parts<'_>) -> Option<(String, Value)> {
    let letters = parts.number(1);
    let name = parts.text(letters);
    parts.take(1);
    let value = match parts.number(1) {
        // INTN and BITN.
        0x26 | 0x68 => {
            parts.take(1);
            let length = parts.number(1);
            Value::Number(i32::try_from(parts.number(length)).unwrap_or_default())
        }
        0x38 => Value::Number(i32::try_from(parts.number(4)).unwrap_or_default()),
        // NVARCHAR. NVARCHAR(MAX) arrives in chunks.
        0xe7 => {
            let max = parts.number(2);
            parts.take(5);
            if max == 0xffff {
                parts.take(8);
                let mut text = Vec::new();
                loop {
                    let length = parts.number(4);
                    if length == 0 {
                        break;
                    }
                    text.extend_from_slice(parts.take(length));
                }
                Value::Text(super::parts::narrow(&text))
            } else {
                let length = parts.number(2);
                Value::Text(if length == 0xffff { String::new() } else { parts.text(length / 2) })
            }
        }
        0xa7 => {
            parts.take(7);
            let length = parts.number(2);
            Value::Text(String::from_utf8_lossy(parts.take(length)).into_owned())
        }
        // NTEXT.
        0x63 => {
            parts.take(9);
            let length = parts.number(4);
            Value::Text(parts.text(length / 2))
        }
        _ => return None,
    };
    Some((name, value))
}
