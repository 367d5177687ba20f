//! Executes the mock server's statements: `SELECT` of literals and a few functions, `WAITFOR` and
//! `RAISERROR`. All others are no-ops.

use std::collections::HashMap;

use super::{
    SqlLogin,
    codec::{TdsReader, b_varchar, done_token, encode_utf16, error_token},
};

const DONE_COUNT: u16 = 0x10;
const DONE_MORE: u16 = 1;
const VERSION: &str = "Microsoft SQL Server 2022 (a test server of Warren) - 16.0.1000.0";

/// A statement with its parameters.
pub(super) struct Statement<'a> {
    sql: String,
    login: &'a SqlLogin,
    parameters: Vec<(String, SqlValue)>,
}

#[derive(Clone)]
enum SqlValue {
    Number(i32),
    Text(String),
}

impl<'a> Statement<'a> {
    pub(super) fn new(sql: &str, login: &'a SqlLogin) -> Self {
        Self {
            sql: sql.to_owned(),
            login,
            parameters: Vec::new(),
        }
    }

    /// Returns the encoded result of the last `SELECT`, or an error token. Returns `None` if the
    /// statement blocks until canceled.
    fn execute(&self) -> Option<Result<Vec<u8>, Vec<u8>>> {
        let lower = self.sql.to_lowercase();
        if lower.contains("waitfor") {
            return None;
        }
        if lower.contains("raiserror") {
            return Some(Err(error_token(50_000, 16, "as you wish")));
        }
        let Some(at) = lower.rfind("select ") else {
            return Some(Ok(Vec::new()));
        };
        let mut list = self.sql[at + 7..]
            .split([';', '\n'])
            .next()
            .unwrap_or_default()
            .trim();
        let mut count = 1;
        if let Some(rest) = lower[at + 7..].strip_prefix("top ") {
            count = rest
                .split(' ')
                .next()
                .and_then(|count| count.parse().ok())
                .unwrap_or(1);
            list = list[4..].split_once(' ').map_or("", |(_, list)| list);
        }
        let columns: Vec<_> = list
            .split(',')
            .map(|column| self.evaluate_column(column.trim()))
            .collect();
        Some(Ok(encode_result_set(&columns, count)))
    }

    fn evaluate_column(&self, column: &str) -> (String, SqlValue) {
        let lower = column.to_lowercase();
        let (expression, name) = lower.split_once(" as ").unwrap_or((&lower, ""));
        let expression = expression.trim();
        let value = match expression {
            "db_name()" => SqlValue::Text(self.login.database.clone()),
            "suser_sname()" | "system_user" | "user_name()" => {
                SqlValue::Text(self.login.user.clone())
            }
            "program_name()" | "app_name()" => SqlValue::Text(self.login.program.clone()),
            "@@version" => SqlValue::Text(VERSION.to_owned()),
            "@@spid" => SqlValue::Number(51),
            expression if expression.starts_with("space(") => {
                let count = expression[6..]
                    .trim_end_matches(')')
                    .parse()
                    .unwrap_or_default();
                SqlValue::Text(" ".repeat(count))
            }
            expression => match self
                .parameters
                .iter()
                .find(|(name, _)| name.to_lowercase() == expression)
            {
                Some((_, value)) => value.clone(),
                None => match expression.parse() {
                    Ok(number) => SqlValue::Number(number),
                    Err(_) => SqlValue::Text(column.trim_matches(['N', '\'']).to_owned()),
                },
            },
        };
        (name.trim_matches(['[', ']', '"']).to_owned(), value)
    }
}

fn encode_result_set(columns: &[(String, SqlValue)], count: usize) -> Vec<u8> {
    let width = u16::try_from(columns.len()).unwrap_or(u16::MAX);
    let mut table = [&[0x81][..], &width.to_le_bytes()].concat();
    let mut row = vec![0xd1];
    for (name, value) in columns {
        // No user type; nullable.
        table.extend([0, 0, 0, 0, 1, 0]);
        match value {
            SqlValue::Number(number) => {
                table.extend([0x26, 4]);
                row.push(4);
                row.extend(number.to_le_bytes());
            }
            SqlValue::Text(text) => {
                table.extend([0xe7, 0x40, 0x1f, 9, 4, 0xd0, 0, 0x34]);
                let bytes = encode_utf16(text);
                row.extend(u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_le_bytes());
                row.extend(bytes);
            }
        }
        table.extend(b_varchar(name));
    }
    table.extend(row.repeat(count));
    table.extend(u64::try_from(count).unwrap_or_default().to_le_bytes());
    table
}

/// Splits off the trailing row count. Returns the result set, the DONE status and the count.
fn split_row_count(mut table: Vec<u8>) -> (Vec<u8>, u16, u64) {
    let Some(at) = table.len().checked_sub(8) else {
        return (table, 0, 0);
    };
    let count = table.split_off(at);
    (
        table,
        DONE_COUNT,
        u64::try_from(TdsReader(&count).read_uint(8)).unwrap_or_default(),
    )
}

pub(super) fn execute_batch(statement: &Statement<'_>) -> Option<Vec<u8>> {
    Some(match statement.execute()? {
        Ok(table) => {
            let (rows, status, count) = split_row_count(table);
            [rows, done_token(0xfd, status, count)].concat()
        }
        Err(error) => [error, done_token(0xfd, 2, 0)].concat(),
    })
}

/// Executes an RPC request for one of the system procedures that drivers use for parameterized
/// statements.
pub(super) fn execute_rpc(
    body: &[u8],
    login: &SqlLogin,
    prepared: &mut HashMap<i32, (String, String)>,
) -> Option<Vec<u8>> {
    let mut reader = TdsReader(body);
    let procedure = match reader.read_uint(2) {
        0xffff => reader.read_uint(2),
        chars => match &*reader.read_utf16(chars).to_lowercase() {
            "sp_executesql" => 10,
            "sp_prepare" => 11,
            "sp_execute" => 12,
            "sp_prepexec" => 13,
            _ => 0,
        },
    };
    reader.take(2);
    let mut arguments = Vec::new();
    while !reader.0.is_empty() {
        let Some(parameter) = read_parameter(&mut reader) else {
            break;
        };
        arguments.push(parameter);
    }
    let text_argument = |number: usize| match arguments.get(number) {
        Some((_, SqlValue::Text(text))) => text.clone(),
        _ => String::new(),
    };
    let handle = i32::try_from(prepared.len() + 1).unwrap_or(i32::MAX);
    // The statement and its parameter list, the number of leading arguments to skip, and whether to
    // return a handle.
    let ((sql, names), used, returns_handle) = match procedure {
        10 => ((text_argument(0), text_argument(1)), 2, false),
        11 | 13 => {
            let statement = (text_argument(2), text_argument(1));
            prepared.insert(handle, statement.clone());
            if procedure == 13 {
                (statement, 3, true)
            } else {
                (Default::default(), arguments.len(), true)
            }
        }
        12 => {
            let handle = match arguments.first() {
                Some((_, SqlValue::Number(handle))) => *handle,
                _ => 0,
            };
            (prepared.get(&handle).cloned().unwrap_or_default(), 1, false)
        }
        _ => (Default::default(), arguments.len(), false),
    };
    let names = names.split([',', ' ']).filter(|word| word.starts_with('@'));
    let values = arguments.into_iter().skip(used).map(|(_, value)| value);
    let parameters = names.map(str::to_owned).zip(values).collect();
    let mut response = match (Statement {
        sql,
        login,
        parameters,
    })
    .execute()?
    {
        Ok(table) => {
            let (rows, status, count) = split_row_count(table);
            [rows, done_token(0xff, status | DONE_MORE, count)].concat()
        }
        Err(error) => [error, done_token(0xff, 2 | DONE_MORE, 0)].concat(),
    };
    response.extend([0x79, 0, 0, 0, 0]);
    if returns_handle {
        let name = b_varchar("");
        response.extend([&[0xac, 0, 0][..], &name, &[1, 0, 0, 0, 0, 0, 0, 0x26, 4, 4]].concat());
        response.extend(handle.to_le_bytes());
    }
    response.extend(done_token(0xfe, 0, 0));
    Some(response)
}

/// Reads one RPC parameter. Returns `None` for an unsupported type.
fn read_parameter(reader: &mut TdsReader<'_>) -> Option<(String, SqlValue)> {
    let chars = reader.read_uint(1);
    let name = reader.read_utf16(chars);
    reader.take(1);
    let value = match reader.read_uint(1) {
        // INTN and BITN.
        0x26 | 0x68 => {
            reader.take(1);
            let length = reader.read_uint(1);
            SqlValue::Number(i32::try_from(reader.read_uint(length)).unwrap_or_default())
        }
        0x38 => SqlValue::Number(i32::try_from(reader.read_uint(4)).unwrap_or_default()),
        // NVARCHAR. NVARCHAR(MAX) arrives in chunks.
        0xe7 => {
            let max = reader.read_uint(2);
            reader.take(5);
            if max == 0xffff {
                reader.take(8);
                let mut text = Vec::new();
                loop {
                    let length = reader.read_uint(4);
                    if length == 0 {
                        break;
                    }
                    text.extend_from_slice(reader.take(length));
                }
                SqlValue::Text(super::codec::decode_utf16(&text))
            } else {
                let length = reader.read_uint(2);
                SqlValue::Text(if length == 0xffff {
                    String::new()
                } else {
                    reader.read_utf16(length / 2)
                })
            }
        }
        0xa7 => {
            reader.take(7);
            let length = reader.read_uint(2);
            SqlValue::Text(String::from_utf8_lossy(reader.take(length)).into_owned())
        }
        // NTEXT.
        0x63 => {
            reader.take(9);
            let length = reader.read_uint(4);
            SqlValue::Text(reader.read_utf16(length / 2))
        }
        _ => return None,
    };
    Some((name, value))
}
