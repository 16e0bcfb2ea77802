//! The CLI process, and assertions on its outcome.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// The CLI in `directory`, with a clean environment and the words of `line` as arguments.
pub fn ashlar(directory: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_ashlar"));
    command
        .env_clear()
        .current_dir(directory)
        .args(line.split_whitespace());
    command
}

/// One field of every object in a JSON array.
pub fn column(list: &Value, key: &str) -> Vec<Value> {
    list.as_array()
        .unwrap()
        .iter()
        .map(|item| item[key].clone())
        .collect()
}

/// A finished command.
#[derive(Debug)]
pub struct Outcome {
    code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Outcome {
    pub fn of(command: &mut Command) -> Self {
        let output = command.output().unwrap();
        Self {
            code: output.status.code(),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }

    #[track_caller]
    pub fn exits(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self:#?}");
        self
    }

    /// Asserts that standard output contains `text`, ignoring the padding of tables.
    #[track_caller]
    pub fn prints(self, text: &str) -> Self {
        let words: Vec<_> = self.stdout.split_whitespace().collect();
        assert!(words.join(" ").contains(text), "no {text:?} in {self:#?}");
        self
    }

    /// Asserts that standard error contains `text`.
    #[track_caller]
    pub fn reports(self, text: &str) -> Self {
        assert!(self.stderr.contains(text), "no {text:?} in {self:#?}");
        self
    }

    /// Asserts that neither stream contains `text`.
    #[track_caller]
    pub fn omits(self, text: &str) -> Self {
        let found = self.stdout.contains(text) || self.stderr.contains(text);
        assert!(!found, "unexpected {text:?} in {self:#?}");
        self
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap()
    }
}

/// A JSON timestamp in milliseconds, as tables show it.
pub fn table_time(unix_ms: &Value) -> String {
    let time = chrono::DateTime::from_timestamp(unix_ms.as_i64().unwrap() / 1000, 0);
    time.unwrap().to_string()
}
