"""An application that ends attempts in each way, and records what it can observe. It uses only public names."""
