"""Jobs over HTTP: crashes in front of a real model, and large batches."""
