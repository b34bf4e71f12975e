//! Writes the patched copy of `src/` that the `mutants` feature compiles. Part of `build.rs`.

mod patch;

use std::path::Path;
use std::{env, fs, io};

/// Writes the copy to `out/src`, and reports stale patches to Cargo as errors.
pub fn write_patched_source(out: &Path) -> io::Result<()> {
    println!("cargo::rerun-if-changed=src");
    println!("cargo::rerun-if-changed=mutants");
    let root = env::current_dir()?;
    let files = match patch::apply_all(&root) {
        Ok(files) => files,
        Err(errors) => {
            errors.iter().for_each(|error| println!("cargo::error={error}"));
            return Ok(());
        }
    };
    if out.exists() {
        fs::remove_dir_all(out)?;
    }
    copy_dir(Path::new("src"), &out.join("src"))?;
    // The source includes files from these directories by relative path.
    for name in ["docs", "mutants", "proto", "tests"] {
        std::os::unix::fs::symlink(root.join(name), out.join(name))?;
    }
    for (path, text) in files {
        let library = if path.starts_with("src/bin") { "kelson::internal" } else { "crate" };
        let import = format!("#[allow(unused_imports)]\nuse {library}::base::mutants::{{Mutant, planted}};\n");
        fs::write(out.join(path), text + &import)?;
    }
    write_module_list(&out.join("src/lib.rs"))?;
    write_module_list(&out.join("src/bin/kelson/main.rs"))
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
