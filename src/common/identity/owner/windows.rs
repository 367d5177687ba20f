use std::{
    fs::{self, Metadata, OpenOptions},
    io,
    path::Path,
};

/// Does nothing: a file inherits the access list of its folder.
pub fn private(options: &mut OpenOptions) -> &mut OpenOptions {
    options
}

/// Always `None`: there is no mode to check, and the access list is not read.
pub fn loose(_facts: &Metadata) -> Option<u32> {
    None
}

/// Creates the folder and its parents, with the access list of the nearest existing folder.
pub fn make_folder(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)
}

/// Does nothing: the folder's creator decides on its access list.
pub fn close_folder(_path: &Path) -> io::Result<()> {
    Ok(())
}

/// Does nothing: readers of the folder may read the file.
pub fn open_to_readers(_path: &Path) -> io::Result<()> {
    Ok(())
}

/// Windows cannot sync a folder. The nearest to it is flushing the file again under its new name: NTFS writes
/// changes of names in order, and the flush after them.
pub fn sync_name(path: &Path) -> io::Result<()> {
    OpenOptions::new().write(true).open(path)?.sync_all()
}
