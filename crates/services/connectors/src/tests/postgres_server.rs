//! A PostgreSQL server that knows transactions, savepoints and the statements of the sink.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::{Buf as _, BufMut as _, BytesMut};
use tokio_postgres::types::Type;

use super::local::text;
use super::network::listen;

#[derive(Clone, Default)]
pub(super) struct Tables {
    /// The lines of each `COPY`, and the JSON parameter of each other insert.
    pub(super) rows: Vec<String>,
    /// The number of commits and the position.
    pub(super) position: Option<(i64, Vec<u8>)>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) committed: Tables,
    pub(super) types: Vec<Type>,
    /// The names and defaults of the columns that `"*"` can fill.
    pub(super) defaults: Vec<[&'static str; 2]>,
    /// The SQLSTATE for the row `bad`.
    pub(super) refusal: &'static str,
    pub(super) statements: Vec<String>,
}

pub(super) struct Database(Arc<Mutex<State>>);

impl Database {
    pub(super) fn start(types: &[Type]) -> Self {
        let state = Arc::new(Mutex::new(State { types: types.to_vec(), ..State::default() }));
        let database = Self(state.clone());
        listen(move |_| {
            let state = state.clone();
            let mut session = Session::default();
            Box::new(move |input| {
                // Only the startup message has no tag.
                let tag = *input.first()?;
                let start = usize::from(tag != 0);
                let end = start + input.get(start..start + 4)?.get_u32() as usize;
                input.get(..end)?;
                let body = input.split_to(end).split_off(start + 4);
                session.receive(&mut state.lock().unwrap(), tag, body);
                Some(std::mem::take(&mut session.output))
            })
        });
        database
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    pub(super) fn rows(&self) -> Vec<String> {
        self.state().committed.rows.clone()
    }

    /// Returns the first executed statement with this start.
    pub(super) fn statement(&self, start: &str) -> String {
        self.state().statements.iter().find(|sql| sql.starts_with(start)).expect(start).clone()
    }
}

#[derive(Default)]
struct Session {
    prepared: HashMap<String, String>,
    /// The statement that was parsed or bound last, and its parameters.
    sql: String,
    parameters: Vec<Vec<u8>>,
    /// The input of a running `COPY`.
    copied: Option<String>,
    transaction: Option<Tables>,
    savepoints: Vec<(String, Tables)>,
    output: Vec<u8>,
}

fn take_string(body: &mut BytesMut) -> String {
    let length = body.iter().position(|byte| *byte == 0).unwrap();
    text(&body.split_to(length + 1)[..length])
}

impl Session {
    fn send(&mut self, tag: u8, body: &[u8]) {
        self.output.put_u8(tag);
        self.output.put_u32(4 + body.len() as u32);
        self.output.put_slice(body);
    }

    fn send_row(&mut self, cells: &[&[u8]]) {
        let mut body = (cells.len() as u16).to_be_bytes().to_vec();
        for cell in cells {
            body.put_u32(cell.len() as u32);
            body.put_slice(cell);
        }
        self.send(b'D', &body);
    }

    fn tables(&mut self) -> &mut Tables {
        self.transaction.as_mut().expect("every write is in a transaction")
    }

    /// Handles a message of the frontend/backend protocol, version 3.
    fn receive(&mut self, state: &mut State, tag: u8, mut body: BytesMut) {
        match tag {
            0 => self.send(b'R', &[0; 4]),
            b'Q' => take_string(&mut body).split("; ").for_each(|sql| self.control(state, sql)),
            b'P' => {
                let name = take_string(&mut body);
                self.sql = take_string(&mut body);
                self.prepared.insert(name, self.sql.clone());
                self.send(b'1', &[]);
            }
            b'B' => self.bind(body),
            b'D' => self.describe(state),
            b'E' => self.execute(state),
            b'C' => self.send(b'3', &[]),
            b'd' => self.copied.as_mut().unwrap().push_str(&text(&body)),
            b'c' => {
                // Refused rows are added too, so that a missing rollback shows.
                let copied = self.copied.take().unwrap();
                self.tables().rows.extend(copied.lines().map(str::to_owned));
                if copied.lines().any(|line| line == "bad") {
                    self.send(
                        b'E',
                        format!("SERROR\0C{}\0Mdetail\0WCOPY t\0\0", state.refusal).as_bytes(),
                    );
                } else {
                    self.send(b'C', b"COPY 0\0");
                }
            }
            _ => {}
        }
        if matches!(tag, 0 | b'Q' | b'S') && self.copied.is_none() {
            self.send(b'Z', b"I");
        }
    }

    fn control(&mut self, state: &mut State, sql: &str) {
        state.statements.push(sql.to_owned());
        let find = |name: &str| self.savepoints.iter().rposition(|(own, _)| own == name).unwrap();
        match Vec::from_iter(sql.split(' '))[..] {
            ["BEGIN"] => self.transaction = Some(state.committed.clone()),
            ["COMMIT"] => state.committed = self.transaction.take().unwrap(),
            ["ROLLBACK"] => self.transaction = None,
            ["SAVEPOINT", name] => {
                self.savepoints.push((name.to_owned(), self.transaction.clone().unwrap()))
            }
            ["RELEASE", name] => self.savepoints.truncate(find(name)),
            ["ROLLBACK", "TO", name] => {
                let index = find(name);
                self.savepoints.truncate(index + 1);
                self.transaction = Some(self.savepoints[index].1.clone());
            }
            _ => {}
        }
    }

    fn bind(&mut self, mut body: BytesMut) {
        let _portal = take_string(&mut body);
        self.sql = self.prepared[&take_string(&mut body)].clone();
        let formats = usize::from(body.get_u16());
        body.advance(2 * formats);

        self.parameters.clear();
        for _ in 0..body.get_u16() {
            let length = body.get_u32() as usize;
            self.parameters.push(body.split_to(length).to_vec());
        }
        self.send(b'2', &[]);
    }

    fn describe(&mut self, state: &State) {
        let types = match self.sql.split(' ').nth(1).unwrap() {
            "commits," => vec![Type::INT8, Type::TEXT],
            "attname::text," => vec![Type::TEXT, Type::TEXT],
            column if column.starts_with('"') => state.types.clone(),
            _ => Vec::new(),
        };
        let mut body = (types.len() as u16).to_be_bytes().to_vec();
        for kind in types {
            // The sink reads only the type of a column.
            body.put_bytes(0, 7);
            body.put_u32(kind.oid());
            body.put_bytes(0, 8);
        }
        self.send(b't', &[0; 2]);
        self.send(b'T', &body);
    }

    fn execute(&mut self, state: &mut State) {
        let sql = self.sql.clone();
        let parameters = self.parameters.clone();
        state.statements.push(sql.clone());
        if sql.starts_with("COPY") {
            self.copied = Some(String::new());
            return self.send(b'G', &[0; 3]);
        }

        let stored = &state.committed.position;
        if sql.contains("to_regclass") && stored.is_none() {
            self.send_row(&[]);
        } else if sql.starts_with("SELECT commits")
            && let Some((commits, position)) = stored
        {
            self.send_row(&[&commits.to_be_bytes(), position]);
        } else if sql.starts_with("SELECT attname") {
            state.defaults.iter().for_each(|row| self.send_row(&row.map(str::as_bytes)));
        } else if sql.contains("jsonb_array_elements") {
            self.tables().rows.push(text(&parameters[0]));
        } else if sql.ends_with("RETURNING 1") {
            let commits = parameters[1].as_slice().get_i64();
            let expected = sql.starts_with("UPDATE").then_some(commits);
            if stored.as_ref().map(|(commits, _)| *commits) == expected {
                self.tables().position = Some((commits + 1, parameters[2].clone()));
                self.send_row(&[]);
            }
        }
        self.send(b'C', b"SELECT 0\0");
    }
}
