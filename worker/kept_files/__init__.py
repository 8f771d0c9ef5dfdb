"""Keeps the files that tasks write to their images' VOLUMEs and to shipped files. Users read docs/reference/storage.md.

The standard is a bind mount and `git pull`: a new version replaces its own files, and leaves the rest alone.

A *kept path* is such a path of a container. Its record, a `KeptPath`, has its place, its kind and its state.

* A **single replica** has an *implicit volume* there. A *list* beside the volume's data has the files that came from
  the image or the commit. Any other content is a write. After the former task has stopped, a *refresh* replaces the
  listed files, and moves the task's versions of them into a volume of replaced files.
* **Tasks side by side** each have an own directory for a VOLUME, and an own copy of shipped files. When such a task
  ends, its writes to the copy are merged into a *saved volume*. If it becomes the only replica, the node *carries* its
  directories and copies *over* into implicit volumes. Tasks of 0.11.0 and earlier get their volumes in the same way.

    before the container exists   choice.py, seeds.py, merged_volumes.py, own_copies.py, dated_layers.py
    before its program starts     implicit_volumes.py, refreshing.py, refresh.py, new_mounts.py
    the list                      listing.py, list_files.py, older_lists.py
    while the program runs        writes.py, carry_over.py
    after it has ended            saving.py, written_copies.py, left_files.py, saved.py, merging.py, older_versions.py
    for a task's controller       task_paths.py, task_copies.py, task_directories.py
    for the node                  node_files.py, places.py, upkeep.py

Two rules make a crash harmless. A file leaves its place only when another place has it on the disk. A record is on the
disk before the step that it describes. Every step can therefore be repeated.
"""
