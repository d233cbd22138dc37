//! Embeds the files of the web console, and the OpenAPI document.

use std::io;

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    #[cfg(feature = "standard")]
    embed::console().and_then(|()| embed::openapi())?;
    Ok(())
}

#[cfg(feature = "standard")]
mod embed {
    use std::env::var_os;
    use std::fs::{self, File};
    use std::io::{self, Write};
    use std::path::{Path, PathBuf};
    use std::time::{Duration, SystemTime};

    use flate2::Compression;
    use flate2::write::GzEncoder;

    /// The environment variable with the directory of the built console.
    const DIRECTORY: &str = "ROBUST_CONSOLE_DIR";
    /// The page that is embedded if the console has not been built.
    const PLACEHOLDER: &str = "src/console_missing.html";
    const OPENAPI: &str = "../../../docs/reference/openapi.json";

    /// Compresses each file of the console, and writes the table that `src/console.rs` includes.
    pub(super) fn console() -> io::Result<()> {
        println!("cargo::rerun-if-env-changed={DIRECTORY}");
        println!("cargo::rerun-if-changed={PLACEHOLDER}");
        let root =
            PathBuf::from(var_os(DIRECTORY).unwrap_or_else(|| "../../../console/dist".into()));
        watch(&root);

        let mut files = Vec::new();
        if root.join("index.html").is_file() {
            list(&root, "", &mut files)?;
            files.sort();
        } else {
            files.push(("/index.html".to_owned(), PLACEHOLDER.into()));
        }

        let mut table = String::from("&[\n");
        for (number, (name, source)) in files.iter().enumerate() {
            compress(source, &format!("{number}.gz"))?;
            let bytes = format!("include_bytes!(concat!(env!(\"OUT_DIR\"), \"/{number}.gz\"))");
            table += &format!("    ({name:?}, {bytes}),\n");
        }
        fs::write(output_path("console_files.rs")?, table + "]\n")
    }

    /// Compresses the document that `src/api/openapi.rs` includes.
    pub(super) fn openapi() -> io::Result<()> {
        println!("cargo::rerun-if-changed={OPENAPI}");
        compress(Path::new(OPENAPI), "openapi.json.gz")
    }

    fn compress(source: &Path, name: &str) -> io::Result<()> {
        let mut encoder = GzEncoder::new(File::create(output_path(name)?)?, Compression::best());
        encoder.write_all(&fs::read(source)?)?;
        encoder.finish().map(drop)
    }

    fn output_path(name: &str) -> io::Result<PathBuf> {
        let directory = var_os("OUT_DIR").ok_or(io::ErrorKind::NotFound)?;
        Ok(Path::new(&directory).join(name))
    }

    /// Reruns this script when the directory changes. Cargo treats a missing path as changed in
    /// every build, so a missing directory is created, with a time before this build.
    fn watch(root: &Path) {
        let create = || {
            fs::create_dir_all(root)?;
            File::open(root)?.set_modified(SystemTime::now() - Duration::from_secs(3600))
        };
        if root.is_dir() || create().is_ok() {
            println!("cargo::rerun-if-changed={}", root.display());
        }
    }

    /// Adds the URL path and the location of each file below a directory, except hidden files.
    fn list(directory: &Path, prefix: &str, files: &mut Vec<(String, PathBuf)>) -> io::Result<()> {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let name = format!("{prefix}/{}", entry.file_name().to_string_lossy());
            if name.contains("/.") {
                continue;
            }
            if entry.path().is_dir() {
                list(&entry.path(), &name, files)?;
            } else {
                files.push((name, entry.path()));
            }
        }
        Ok(())
    }
}
