"""A Django project that keeps its cache and its sessions in larder."""
