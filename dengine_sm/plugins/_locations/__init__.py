"""Where the data is: a directory, the URL of a shared log, a backup, a file or servers."""
