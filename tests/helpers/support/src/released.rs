//! The fixtures of the released formats, which `tests/data/released/README.md` describes.

use std::{
    fs,
    path::{Path, PathBuf},
};

use sea_orm::DbBackend;

/// Returns every released format, oldest first.
pub fn formats() -> Vec<u16> {
    let formats: Vec<_> = (0..u16::MAX).take_while(|&format| directory(format).is_dir()).collect();
    assert!(!formats.is_empty(), "{} is missing", directory(0).display());
    formats
}

pub fn directory(format: u16) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../data/released/0.{format}"))
}

/// Returns the text of a format's file, with Unix line endings.
pub fn read(format: u16, file: &str) -> String {
    let path = directory(format).join(file);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display())).replace('\r', "")
}

/// Returns the output of `outbox migrate --sql` in a format.
pub fn schema(format: u16, backend: DbBackend) -> String {
    read(format, &format!("{}.sql", dialect(backend)))
}

/// Returns a script that fills an empty database with a format's tables, and with an application's unfinished work.
pub fn dump(format: u16, backend: DbBackend) -> String {
    schema(format, backend) + &read(format, &format!("hotel/{}.sql", dialect(backend)))
}

fn dialect(backend: DbBackend) -> &'static str {
    match backend {
        DbBackend::Postgres => "postgres",
        DbBackend::MySql => "mysql",
        _ => "sqlite",
    }
}
