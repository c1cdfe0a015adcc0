"""What a job has on this node's disk and in its memory: directories, files, blobs and secrets."""
