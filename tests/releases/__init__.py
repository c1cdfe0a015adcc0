"""Bad and healthy releases behind the real edge, judged by what the guard does about them."""
