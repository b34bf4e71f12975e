//! Writes the patched copy of a crate that the `mutants` feature compiles. Part of the build script
//! of each crate in `src/`.

mod patch;

use std::path::Path;
use std::{env, fs, io};

/// Writes the copy to `OUT_DIR/patched/src/crate`, and reports stale patches to Cargo as errors.
pub(crate) fn write_patched_crate() {
    println!("cargo::rerun-if-changed=.");
    println!("cargo::rerun-if-changed=../../mutants");
    let errors = match patch::apply_all(Path::new("../..")) {
        Ok(files) => write_copy(files).err().iter().map(io::Error::to_string).collect(),
        Err(errors) => errors,
    };
    errors.iter().for_each(|error| println!("cargo::error={error}"));
}

fn write_copy(files: patch::Files) -> io::Result<()> {
    let root = Path::new("../..").canonicalize()?;
    let crate_dir = Path::new("src").join(env!("CARGO_PKG_NAME").trim_start_matches("kelson-"));
    let out = Path::new(&env::var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?).join("patched");
    if out.exists() {
        fs::remove_dir_all(&out)?;
    }
    let copy = out.join("src/crate");
    copy_dir(Path::new("."), &copy)?;
    // The source includes files from these directories by relative path.
    for name in ["docs", "mutants", "tests"] {
        std::os::unix::fs::symlink(root.join(name), out.join(name))?;
    }
    let base = if crate_dir.ends_with("base") { "crate" } else { "kelson_base" };
    let import = format!("#[allow(unused_imports)]\nuse {base}::mutants::{{Mutant, planted}};\n");
    for (path, text) in files {
        if let Ok(path) = path.strip_prefix(&crate_dir) {
            fs::write(copy.join(path), text + &import)?;
        }
    }
    write_module_list(&copy.join("lib.rs"))
}

fn copy_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_dir(&from, &to)?;
        } else {
            fs::write(to, fs::read(from)?)?;
        }
    }
    Ok(())
}

/// Extracts the `mod` items of a copied crate root into `modules.rs`. The real root includes that
/// file, so the compiler looks for the modules in the copy.
fn write_module_list(crate_root: &Path) -> io::Result<()> {
    let text = fs::read_to_string(crate_root)?;
    let (modules, _) = text
        .split_once("modules.rs\"));\n    } else {\n")
        .and_then(|(_, rest)| rest.split_once("\n    }\n}"))
        .ok_or_else(|| io::Error::other(format!("{} has no `cfg_if!` around its modules", crate_root.display())))?;
    fs::write(crate_root.with_file_name("modules.rs"), modules)
}
