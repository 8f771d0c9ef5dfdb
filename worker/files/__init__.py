"""Handles the files of images, containers and volumes safely: archives, whiteouts and confinement."""
