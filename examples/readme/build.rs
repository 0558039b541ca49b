//! Joins the `rust` code blocks of the repository's README into one program.

use std::{env, error::Error, fs, path::Path};

const README: &str = "../../README.md";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={README}");
    let readme = fs::read_to_string(README)?;
    let blocks = readme.split("```").filter_map(|block| block.strip_prefix("rust"));
    let program: String = blocks.filter(|block| !block.starts_with(",ignore")).collect();
    fs::write(Path::new(&env::var("OUT_DIR")?).join("program.rs"), program)?;
    Ok(())
}
