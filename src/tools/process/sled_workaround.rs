//! Prevents sled from running external programs. `cmd::server` calls this before starting a member.
//!
//! sled runs `sync` twice on every open, which blocks until all dirty pages on the machine are
//! written, on every disk. `storage::sled` performs the syncs that sled needs, and sled
//! continues if the program is not found.

/// Makes every `PATH` lookup fail, unless the backups at `backup_url` need the Azure CLI and the
/// programs that it runs. Must be called while the process has only one thread.
#[expect(unsafe_code, reason = "sled has no option for this, and set_var is unsafe in a multithreaded process")]
pub(crate) fn disable_path_lookup(backup_url: &str) {
    let variable = |name| std::env::var(name).unwrap_or_default().to_ascii_lowercase();
    let uses_cli = ["1", "true", "on", "yes", "y"].contains(&&*variable("AZURE_USE_AZURE_CLI"))
        || variable("AZURE_CREDENTIAL_TYPE").ends_with("cli");
    if uses_cli && ["az:", "abfs"].iter().any(|scheme| backup_url.starts_with(scheme)) {
        return;
    }
    // Unsetting `PATH` would make the C library search its default directories.
    //
    // SAFETY: no other thread is running yet.
    unsafe { std::env::set_var("PATH", "/dev/null") }
}
