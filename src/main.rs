//! The `kontiki` binary.
#![forbid(unsafe_code)]

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    kontiki_limits::allocator::tune();
    kontiki::cli::set_commit(option_env!("KONTIKI_BUILT_FROM").unwrap_or_default());
    kontiki::cli::run()
}
