"""Every field of vLLM's configuration in the tested releases, by whether it can change a block. scripts/adapters checks the lists."""

from fencefs._options import Section

SECTIONS = {
    # `quant_config` follows from the model and its options.
    "": Section(
        when_set="diffusion_config",
        harmless="num_hash_lookahead_tokens quant_config instance_id optimization_level performance_mode shutdown_timeout",
    ),
    "additional_config": Section(
        harmless="decode_backend gdn_prefill_backend kda_prefill_backend kda_decode_backend",
    ),
    # A tokenizer decides only the tokens, which are in the keys. `_vllm_names._read_by_model` has the exceptions for some models.
    "model_config": Section(
        always="""
            model model_weights dtype hf_config_path revision code_revision quantization quantization_config
            disable_sliding_window hf_overrides
        """,
        when_set="runner convert trust_remote_code config_format model_class_overrides model_impl",
        harmless="""
            tokenizer tokenizer_mode seed hf_config hf_text_config is_submodel_config word_embeddings_untied_by_checkpoint
            allowed_local_media_path allowed_media_domains tokenizer_revision spec_target_max_model_len allow_deprecated_quantization
            enforce_eager return_sampling_mask max_logprobs logprobs_mode use_fp64_gumbel enable_trace_replay skip_tokenizer_init
            enable_prompt_embeds served_model_name hf_token generation_config override_generation_config masked_token_ids
            enable_sleep_mode sleep_preserve_parameter_names sleep_mode_backend sleep_mode_offload_cudagraph enable_nccl_comm_suspend
            checkpoint_prepare_on_startup enable_cumem_allocator logits_processors io_processor_plugin renderer_num_workers
            disable_cascade_attn max_model_len
        """,
    ),
    "multimodal_config": Section(
        when_set="media_io_kwargs mm_encoder_attn_dtype mm_encoder_fp8_scale_path video_pruning_rate video_pruning_method",
        harmless="""
            language_model_only limit_per_prompt enable_mm_embeds mm_device_do_normalize mm_processor_cache_gb mm_processor_cache_type
            mm_hasher_algorithm mm_shm_cache_max_object_size_mb mm_shm_cache_buffer_name mm_encoder_only mm_encoder_tp_mode
            mm_encoder_attn_backend mm_encoder_fp8_scale_save_path mm_encoder_fp8_scale_save_margin mm_encoder_fp8_scale_save_every_wrap
            interleave_mm_strings skip_mm_profiling mm_tensor_ipc allow_missing_mm_embeddings mm_ipc_gpu_memory_gb
        """,
    ),
    "mm_processor_kwargs": Section(
        harmless="device",
    ),
    "cache_config": Section(
        always="""
            block_size kv_cache_layout prefix_match_unit cache_dtype sliding_window kv_cache_dtype_skip_layers sliding_window_cache_dtype
            mamba_page_size_padded skip_page_size_padded mamba_block_size mamba_cache_dtype mamba_ssm_cache_dtype hash_block_size
        """,
        when_set="replayssm_buffer_len use_replayssm kv_sharing_fast_prefill swa_bounded_replay",
        harmless="""
            user_specified_block_size gpu_memory_utilization is_attention_free num_gpu_blocks_override enable_prefix_caching
            prefix_caching_hash_algo prefix_cache_retention_interval enable_mamba_shared_prefix_checkpoint use_kda_recoverssm
            num_gpu_blocks num_cpu_blocks effective_attention_block_size kv_cache_size_tokens kv_cache_max_concurrency
            cache_hit_alignment_tokens kv_cache_memory_bytes enable_extensible_kv_cache kv_offloading_size kv_offloading_backend
            _block_size_resolved _extensible_kv_cache_resolved mamba_cache_mode simple_cpu_offload_num_blocks
        """,
    ),
    "attention_config": Section(
        always="backend backend_per_kind indexer_kv_dtype indexer_logits_dtype",
        when_set="disable_flashinfer_q_quantization use_prefill_query_quantization use_non_causal",
        harmless="""
            minimax_m3_msa_decode_backend flash_attn_version flash_attn_max_num_splits_for_cuda_graph tokenspeed_mla_min_split_kv
            tq_max_kv_splits_for_cuda_graph use_trtllm_attention mla_prefill_backend flashinfer_paged_backend trtllm_ragged_backend
            indexer_decode_cp indexer_sparse_logits sparse_mla_shard_q sparse_mla_shard_q_mode sparse_mla_shard_q_min_tokens
            minimax_m3_indexer_cp sparse_mla_force_mqa sparse_mla_prefill_workspace_factor flex_attn_block_m flex_attn_block_n
            flex_attn_q_block_size flex_attn_kv_block_size indexer_tp_shard_min_rows
        """,
    ),
    "hisparse_config": Section(
        harmless="device_buffer_size eager_host_mirror auto_total_host_mem_gib",
    ),
    "load_config": Section(
        always="load_format",
        when_set="ignore_patterns",
        harmless="""
            download_dir safetensors_load_strategy safetensors_prefetch_num_threads safetensors_prefetch_block_size device
            use_tqdm_on_load release_weight_page_cache pt_load_map_location shuffle_safetensors_files
        """,
    ),
    "model_loader_extra_config": Section(
        harmless="concurrency distributed enable_gds enable_multithread_load max_inflight_bytes memory_limit num_threads",
    ),
    "lora_config": Section(
        when_set="""
            lora_dtype target_modules enable_embedding_modules enable_tower_connector_lora enable_mixed_moe_lora_format
            enable_moe_shared_loras
        """,
        harmless="""
            max_lora_rank max_expert_lora_rank max_loras split_k_reduction fully_sharded_loras max_cpu_loras default_mm_loras
            specialize_active_lora max_lora_cls_labels
        """,
    ),
    "speculative_config": Section(
        always="model method quantization kv_cache_dtype revision",
        when_set="""
            num_speculative_tokens subfolder draft_tensor_parallel_size draft_decode_context_parallel_size attention_backend code_revision
            draft_load_config prefill_context_kv_only speculator_options disable_eagle_block_drop disable_lookahead_block_hashes
        """,
        harmless="""
            enforce_eager custom_method draft_enable_eplb resolved_draft_num_redundant_experts tensor_parallel_size moe_backend
            max_model_len index_share_for_mtp_iteration draft_lm_head_quantization use_local_argmax_reduction prompt_lookup_max
            prompt_lookup_min parallel_drafting target_model_config target_parallel_config num_speculative_tokens_per_batch_size
            draft_model_config draft_parallel_config suffix_decoding_max_tree_depth suffix_decoding_max_cached_requests
            suffix_decoding_corpus_tokens suffix_decoding_max_spec_factor suffix_decoding_min_token_prob rejection_sample_method
            synthetic_acceptance_rates synthetic_acceptance_length enable_adaptive_verification prefill_skip_draft_verification
            draft_sample_method draft_temperature_scale dspark_draft_topk xpress_topc fly_window_size fly_entropy_threshold
            fly_entropy_top_k
        """,
    ),
    "parallel_config": Section(
        always="pipeline_parallel_size tensor_parallel_size prefill_context_parallel_size decode_context_parallel_size",
        when_set="worker_cls dcp_kv_cache_interleave_size cp_kv_cache_interleave_size",
        harmless="""
            data_parallel_size data_parallel_size_local data_parallel_rank data_parallel_rank_local data_parallel_master_ip
            data_parallel_rpc_port data_parallel_coordinator_startup_timeout_seconds dp_sync_interval data_parallel_master_port
            data_parallel_backend data_parallel_external_lb data_parallel_hybrid_lb is_moe_model enable_hc_sp enable_expert_parallel
            enable_batch_sharded_sampling enable_ep_weight_filter enable_eplb expert_placement_strategy all2all_backend
            _all2all_backend_auto_one_sided all2all_timeout_seconds mori_ep_v2 max_parallel_loading_workers disable_custom_all_reduce
            enable_shm_tensor_arena enable_elastic_ep elastic_ep_max_dp_size enable_dbo ubatch_size dbo_decode_token_threshold
            dbo_prefill_token_threshold dbo_schedule disable_nccl_for_dp_synchronization ray_workers_use_nsight ray_runtime_env
            placement_group distributed_executor_backend worker_extension_cls master_addr master_port node_rank nnodes numa_bind
            _numa_bind_auto numa_bind_nodes numa_bind_cpus assigned_physical_gpu_ids distributed_timeout_seconds
            cpu_distributed_timeout_seconds world_size rank _data_parallel_master_port_list _coord_store_port dcp_comm_backend
            dcp_q_replicate _allow_auto_resolve_cp_interleave_size data_parallel_index _api_process_count _api_process_rank
            enable_fault_tolerance
        """,
    ),
    "eplb_config": Section(
        harmless="""
            window_size step_interval num_redundant_experts draft_num_redundant_experts log_balancedness log_balancedness_interval
            use_async policy communicator initial_placement rebalance enable_migration_batching
        """,
    ),
    "fault_tolerance_config": Section(
        harmless="engine_recovery_timeout_sec request_failure_policy",
    ),
    "scheduler_config": Section(
        always="disable_hybrid_kv_cache_manager",
        harmless="""
            runner_type max_num_batched_tokens max_num_scheduled_tokens max_num_seqs max_num_active_seqs max_num_inflight_kv_loads
            max_async_kv_loads_per_step long_prefill_token_threshold long_prefill_token_threshold_adaptive pp_microbatch_min_tokens
            max_num_queued_reqs max_num_queued_tokens enable_chunked_prefill is_multimodal_model max_num_encoder_input_tokens
            encoder_cache_size policy disable_chunked_mm_input scheduler_cls scheduler_reserve_full_isl watermark
            prefill_schedule_interval enable_prefill_hold prefill_hold_ttft_weight prefill_hold_max_wait cache_aware_admission_window
            cache_aware_admission_threshold async_scheduling async_scheduling_depth stream_interval
        """,
    ),
    "compilation_config": Section(
        when_set="inductor_passes",
        harmless="""
            mode debug_dump_path cache_dir compile_cache_save_format backend custom_ops ir_enable_torch_wrap splitting_ops
            compile_mm_encoder cudagraph_mm_encoder encoder_cudagraph_token_budgets encoder_cudagraph_max_token_budget
            encoder_cudagraph_max_vision_items_per_batch encoder_cudagraph_max_frames_per_batch cudagraph_decoder_replay
            decoder_replay_cudagraph_capture_sizes decoder_replay_trim_threshold compile_sizes compile_ranges_endpoints
            inductor_compile_config cudagraph_mode use_breakable_cudagraph cudagraph_num_of_warmups cudagraph_capture_sizes
            prefill_cudagraph_capture_token_sizes max_prefill_cudagraph_capture_tokens decode_cudagraph_capture_request_sizes
            max_decode_cudagraph_capture_requests max_decode_cudagraph_capture_tokens cudagraph_copy_inputs cudagraph_specialize_lora
            use_inductor_graph_partition max_cudagraph_capture_size local_cache_dir fast_moe_cold_start enabled_custom_ops
            disabled_custom_ops traced_files compilation_time encoder_compilation_time static_forward_context static_all_moe_layers
        """,
    ),
    "pass_config": Section(
        harmless="""
            fuse_norm_quant fuse_act_quant fuse_attn_quant eliminate_noops fuse_allreduce_rms enable_qk_norm_rope_fusion
            fuse_rope_kvcache_cat_mla fuse_act_padding fuse_mla_dual_rms_norm fuse_rope_kvcache fuse_qk_norm_rope_kvcache
            rope_kvcache_fusion_max_token_num fi_allreduce_fusion_max_size_mb
        """,
    ),
    "dynamic_shapes_config": Section(
        harmless="type evaluate_guards assume_32_bit_indexing",
    ),
    "kernel_config": Section(
        harmless="""
            enable_flashinfer_autotune enable_flashinfer_mm_encoder_autotune enable_rocm_segmented_attn_autotune
            enable_rocm_aiter_gemm_warmup enable_cutedsl_warmup enable_jit_warmup deepep_v2_do_expand deepep_v2_do_cpu_sync monokernel
            moe_backend step5_attention_backend sparse_indexer_topk_backend flashinfer_sparse_mla_kernel linear_backend
            linear_backend_per_quant rdna_hybrid_w4a16_prefill_dequant b12x_moe_uncompressed_scales
        """,
    ),
    "ir_op_priority": Section(
        harmless="rms_norm fused_add_rms_norm gelu_and_mul_sparse rotary_embedding rotary_embedding_query_only",
    ),
    "amd_kernels": Section(
        harmless="enabled serving_transient_gib disabled_routes indexer_max_ctx prefill_warmup",
    ),
    "mamba_config": Section(
        harmless="backend enable_stochastic_rounding stochastic_rounding_philox_rounds ssu_algorithm prefill_backend",
    ),
    "device_config": Section(
        harmless="device device_type",
    ),
    "offload_config": Section(
        harmless="offload_backend",
    ),
    "uva": Section(
        harmless="cpu_offload_gb cpu_offload_params",
    ),
    "prefetch": Section(
        harmless="offload_group_size offload_num_in_group offload_prefetch_step offload_params",
    ),
    "engram_config": Section(
        harmless="""
            cpu_offload disk_offload embedding_across_dp dp_shared_memory use_thp peer_group_size peer_group_transport peer_group_fetch
            peer_group_rdma_inflight peer_group_thp_dir peer_group_store
        """,
    ),
    "pooler_config": Section(
        harmless="""
            task pooling_type seq_pooling_type tok_pooling_type use_activation enable_flash_late_interaction dimensions
            enable_chunked_processing max_embed_len logit_mean logit_sigma step_tag_id returned_token_ids
        """,
    ),
    "aux_output_config": Section(
        harmless="enable_return_routed_experts compact_layers max_bytes object_key_prefix object_store object_store_extra_config",
    ),
    "watermark_config": Section(
        harmless="""
            key key_file algorithm alpha context_width deduplicate_contexts deduplicate_contexts_max_history prf
            allow_target_only_watermarking enforce
        """,
    ),
    "structured_outputs_config": Section(
        harmless="""
            backend disable_any_whitespace disable_additional_properties reasoning_parser reasoning_parser_plugin enable_in_reasoning
        """,
    ),
    "reasoning_config": Section(
        harmless="""
            reasoning_parser reasoning_start_str reasoning_end_str _reasoning_start_token_ids _reasoning_end_token_ids
            _natural_reasoning_end_token_ids _enabled
        """,
    ),
    "observability_config": Section(
        harmless="""
            show_hidden_metrics_for_version otlp_traces_endpoint collect_detailed_traces per_request_spec_decode_metrics kv_cache_metrics
            kv_cache_metrics_sample custom_histogram_buckets cudagraph_metrics enable_layerwise_nvtx_tracing enable_mfu_metrics
            enable_mm_processor_stats enable_logging_iteration_details jit_monitor_mode jit_monitor_verbose
        """,
    ),
    "logging_config": Section(
        harmless="log_level formatter configure_logging pylogging_config_file",
    ),
    "profiler_config": Section(
        harmless="""
            profiler torch_profiler_dir torch_profiler_activities proton_profiler_dir proton_context proton_data proton_backend
            proton_mode proton_hook proton_output_format proton_graph_attribution torch_profiler_with_stack torch_profiler_with_flops
            torch_profiler_use_gzip torch_profiler_dump_cuda_time_total torch_profiler_record_shapes torch_profiler_with_memory
            capture_torch_profiler detailed_trace_annotation ignore_frontend delay_iterations max_iterations warmup_iterations
            active_iterations wait_iterations
        """,
    ),
    "watchdog_config": Section(
        harmless="timeout check_interval dump_dir",
    ),
    "kv_transfer_config": Section(
        harmless="""
            kv_connector engine_id kv_buffer_device kv_role kv_port kv_connector_extra_config kv_connector_module_path
            enable_permute_local_kv kv_load_failure_policy enable_kv_checksum
        """,
    ),
    "kv_events_config": Section(
        harmless="publisher endpoint replay_endpoint buffer_steps hwm max_queue_size topic enable_kv_cache_events _frontend_endpoint",
    ),
    "ec_transfer_config": Section(
        harmless="""
            ec_connector engine_id ec_buffer_device ec_buffer_size ec_role ec_ip ec_port ec_connector_extra_config
            ec_connector_module_path mm_encoder_output_widths
        """,
    ),
    "ec_events_config": Section(
        harmless="publisher endpoint replay_endpoint buffer_steps hwm max_queue_size topic enable_ec_cache_events",
    ),
    "ec_manager_config": Section(
        harmless="encoder_cache_manager_cls manager_config",
    ),
    "model_share_config": Section(
        harmless="peers ranks_per_node export port token_file token fallback",
    ),
    "weight_transfer_config": Section(
        harmless="backend",
    ),
}
